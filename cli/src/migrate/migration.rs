//! Runs the copies of all streams in rounds, and cuts over when the operator asks for it and the source is idle.
//!
//! ```text
//! copy -> verify -> follow -> idle? -> final round -> still idle? -> promote -> still idle?
//!                     ^---------no------------------------no
//! ```
//!
//! The command cannot stop clients from writing to the source without changing it. So it checks before and after the promotion.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use indicatif::HumanCount;
use levee_protocol::graph;
use tokio::time::{Instant, sleep, timeout};

use super::Migrate;
use super::operator::{Operator, Request, ask};
use super::plan::CONCURRENCY;
use super::report::{Report, State, StreamReport};
use super::side::is_transient;
use super::source::{Depth, Reached, Source, Transfer};
use crate::progress::{Progress, Unit, Visibility};

/// The pause between two rounds that found the copies up to date. It grows with the number of streams, because each costs the
/// source a few API requests.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_PER_STREAM: Duration = Duration::from_millis(5);
/// The pause of a stream after a failure that needs an operator.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
const STATUS_INTERVAL: Duration = Duration::from_secs(30);
/// Time to delete the temporary consumers at the end. They also expire.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Streams that one message names.
const NAMED_MAX: usize = 5;

pub(super) struct Migration<'a, S: Source> {
    source: &'a S,
    options: &'a Migrate,
    streams: BTreeMap<String, Entry<S::Transfer<'a>>>,
    /// Why the source's streams cannot be listed.
    listing_failure: Option<Failure>,
    phase: Phase,
    progress: Progress,
    /// Warnings about slow reads are printed once.
    has_noted_fallback: bool,
    /// The warnings about repeated messages that the operator was last asked about.
    shown_repeats: Vec<String>,
}

struct Entry<T> {
    copy: T,
    failure: Option<Failure>,
}

struct Failure {
    text: String,
    is_transient: bool,
    since: Instant,
    latest: Instant,
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Phase {
    Copying,
    Verifying,
    Following,
}

/// Requests of the operator that the rounds have not handled yet.
#[derive(Default)]
struct Wanted {
    cutover: Cell<bool>,
    /// Whether the cut-over was requested at the terminal. A signal may come from a script, which cannot answer a question.
    is_typed: Cell<bool>,
    status: Cell<bool>,
}

impl<'a, S: Source> Migration<'a, S> {
    pub(super) fn new(source: &'a S, options: &'a Migrate, names: &[String]) -> Self {
        let progress = Progress::new("Copying", S::UNIT, 0, Visibility::silent_if(options.quiet));
        let streams = names.iter().map(|name| (name.clone(), Entry::new(source.transfer(name)))).collect();
        Self {
            source,
            options,
            streams,
            listing_failure: None,
            phase: Phase::Copying,
            progress,
            has_noted_fallback: false,
            shown_repeats: Vec::new(),
        }
    }

    /// `report` has the plan, and gets the result.
    pub(super) async fn run(mut self, mut operator: Operator, report: &mut Report) -> anyhow::Result<()> {
        let options = self.options;
        self.show_copied(&report.streams);
        let wanted = Wanted { cutover: Cell::new(options.cutover), ..Wanted::default() };
        let has_terminal = operator.has_terminal;
        let listen = async {
            loop {
                match operator.next().await {
                    Request::Cutover { is_typed } => {
                        wanted.cutover.set(!options.once);
                        wanted.is_typed.set(is_typed);
                    }
                    Request::Status => wanted.status.set(true),
                    Request::Stop => return Ok(State::Stopped),
                }
            }
        };
        // The rounds may be cancelled anywhere, like the process may be killed anywhere. A signal does not interrupt the promotion.
        let mut result = tokio::select! {
            ended = self.follow(&wanted, has_terminal, &report.warnings) => ended,
            stopped = listen => stopped,
        };
        self.progress.finish();
        let closing = futures::stream::iter(self.streams.values_mut());
        let _ = timeout(CLOSE_TIMEOUT, closing.for_each_concurrent(CONCURRENCY, |entry| entry.copy.close()))
            .await;
        if matches!(result, Ok(State::CutOver)) {
            result = self.promote().await.map(|()| State::CutOver);
        }
        let state = *result.as_ref().unwrap_or(&State::Failed);
        let late_writes = if state == State::CutOver { self.check_late_writes().await } else { Ok(()) };
        if state == State::CutOver {
            report.warnings.retain(|warning| !report.forecasts.contains(warning));
        }
        *report = self.report(state, &report.warnings);
        ensure!(result? != State::Stopped || !(options.once || options.cutover), "interrupted");
        late_writes
    }

    /// Returns `CutOver` when the streams are ready to be promoted.
    async fn follow(
        &mut self,
        wanted: &Wanted,
        has_terminal: bool,
        warnings: &[String],
    ) -> anyhow::Result<State> {
        let options = self.options;
        let (mut cutover_deadline, mut status_due) = (None, Instant::now());
        let mut has_reported = false;
        loop {
            self.round(if self.phase == Phase::Copying { Depth::Copy } else { Depth::Verify }).await?;
            let has_new_phase = self.advance_phase();
            let is_in_sync = self.phase == Phase::Following && self.is_in_sync();
            if is_in_sync && self.streams.values().all(|entry| entry.copy.reached() == Reached::Promoted) {
                ensure!(!self.streams.is_empty(), "the source no longer has any of the streams");
                return Ok(State::CutOver);
            }
            if is_in_sync && options.once {
                return Ok(State::InSync);
            }
            if wanted.cutover.get() && self.phase == Phase::Following {
                let deadline = *cutover_deadline.get_or_insert_with(|| {
                    self.progress.note(&format!(
                        "Waiting until the source has been idle for {} s.",
                        options.idle.as_secs_f32()
                    ));
                    Instant::now() + options.idle + options.wait
                });
                if is_in_sync && self.is_idle() && self.final_round().await? {
                    if self.may_repeat(wanted).await? {
                        return Ok(State::CutOver);
                    }
                    cutover_deadline = None;
                } else if Instant::now() >= deadline {
                    let refusal = format!("no stream was cut over: {}", self.obstacles());
                    ensure!(!options.cutover, "{refusal}");
                    eprintln!("Still following; {refusal}");
                    if options.json {
                        Report { error: Some(refusal), ..self.report(State::CutoverRefused, warnings) }
                            .print(true);
                    }
                    wanted.cutover.set(false);
                    cutover_deadline = None;
                }
            } else if is_in_sync && !has_reported {
                (has_reported, status_due) = (true, Instant::now() + STATUS_INTERVAL);
                self.report(State::InSync, warnings).print(options.json);
                self.progress.note(&instructions(has_terminal));
            } else if has_reported && (wanted.status.take() || Instant::now() >= status_due) {
                status_due = Instant::now() + STATUS_INTERVAL;
                self.progress.note(&self.status());
            }
            let goal = if self.phase == Phase::Copying { Reached::Copied } else { Reached::Verified };
            if !has_new_phase && self.have_reached(goal) {
                sleep(PAUSE_MIN.max(PAUSE_PER_STREAM * self.streams.len() as u32)).await;
            }
        }
    }

    /// Gives every stream one turn. Fails only with `--once` or `--cutover`; a follower retries until it is stopped.
    async fn round(&mut self, depth: Depth) -> anyhow::Result<()> {
        self.list_streams().await;
        let progress = &self.progress;
        futures::stream::iter(self.streams.values_mut())
            .for_each_concurrent(CONCURRENCY, async |entry| {
                if entry.failure.as_ref().is_none_or(Failure::may_retry) {
                    let result = entry.copy.turn(depth, progress).await;
                    Failure::record(&mut entry.failure, result, entry.copy.name(), progress);
                }
            })
            .await;
        self.streams.retain(|_, entry| entry.copy.reached() != Reached::Deleted);
        for entry in self.streams.values_mut() {
            if let Some(fallback) = entry.copy.take_fallback().filter(|_| !self.has_noted_fallback) {
                self.has_noted_fallback = true;
                self.progress.note(&format!("{}: {fallback}", entry.copy.name()));
            }
        }
        let options = self.options;
        let is_fatal = |failure: &Failure| !failure.is_transient || failure.since.elapsed() >= options.wait;
        match self.failures().find(|(_, failure)| (options.once || options.cutover) && is_fatal(failure)) {
            Some((what, failure)) => bail!("{what}: {}", failure.text),
            None => Ok(()),
        }
    }

    /// Adds the streams that were created on the source. Returns whether there were any.
    async fn list_streams(&mut self) -> bool {
        let (source, before) = (self.source, self.streams.len());
        let listed = source.survey().await.map(|names| {
            for name in names {
                self.streams.entry(name).or_insert_with_key(|name| Entry::new(source.transfer(name)));
            }
        });
        Failure::record(&mut self.listing_failure, listed, "listing streams", &self.progress);
        self.streams.len() > before
    }

    /// Updates the progress, and returns whether a new phase has begun.
    fn advance_phase(&mut self) -> bool {
        let before = self.phase;
        let works = self.streams.values().any(|entry| entry.failure.is_none()) || self.streams.is_empty();
        if self.phase == Phase::Copying && works && self.have_reached(Reached::Copied) {
            self.phase = Phase::Verifying;
            self.progress.finish();
            let visibility = Visibility::silent_if(self.options.quiet);
            self.progress = Progress::new("Verifying", Unit::Count("messages"), 0, visibility);
        } else if self.phase == Phase::Verifying && works && self.have_reached(Reached::Verified) {
            self.phase = Phase::Following;
            self.progress.finish();
        }
        let streams: Vec<StreamReport> = self.streams.values().map(|entry| entry.copy.report()).collect();
        match self.phase {
            Phase::Copying => self.show_copied(&streams),
            Phase::Verifying => self.progress.set(
                streams.iter().map(|stream| stream.verified.min(stream.source.messages)).sum(),
                streams.iter().map(|stream| stream.source.messages).sum(),
            ),
            Phase::Following => {}
        }
        self.phase != before
    }

    /// Estimates the copied bytes from the counts of messages.
    fn show_copied(&self, streams: &[StreamReport]) {
        let size = |stream: &StreamReport| match S::UNIT {
            Unit::Bytes => stream.bytes,
            Unit::Count(_) => stream.source.messages,
        };
        let copied = |stream: &StreamReport| {
            let share =
                u128::from(stream.target.messages.min(stream.source.messages)) * u128::from(size(stream));
            share.checked_div(stream.source.messages.into()).unwrap_or(0) as u64
        };
        self.progress.set(streams.iter().map(copied).sum(), streams.iter().map(size).sum());
    }

    /// Whether every stream that works has got this far.
    fn have_reached(&self, goal: Reached) -> bool {
        self.streams.values().all(|entry| entry.copy.reached() >= goal || entry.failure.is_some())
    }

    fn is_in_sync(&self) -> bool {
        self.have_reached(Reached::Verified) && self.failures().next().is_none()
    }

    fn failures(&self) -> impl Iterator<Item = (String, &Failure)> {
        let of_streams = self
            .streams
            .iter()
            .filter_map(|(name, entry)| Some((format!("stream {name}"), entry.failure.as_ref()?)));
        self.listing_failure.iter().map(|failure| ("listing streams".to_owned(), failure)).chain(of_streams)
    }

    fn unpromoted(&self) -> impl Iterator<Item = &S::Transfer<'a>> {
        self.streams.values().map(|entry| &entry.copy).filter(|copy| copy.reached() != Reached::Promoted)
    }

    fn is_idle(&self) -> bool {
        self.unpromoted().all(|copy| copy.is_idle_for(self.options.idle))
    }

    /// Completes the copies, and returns whether the source has stayed as it was meanwhile.
    async fn final_round(&mut self) -> anyhow::Result<bool> {
        self.round(Depth::Final).await?;
        if !self.is_in_sync() || !self.is_idle() {
            return Ok(false);
        }
        let has_changed = match self.changed_streams().await {
            Err(error) if is_transient(&error) => true,
            changed => !changed?.is_empty(),
        };
        Ok(!has_changed && !self.list_streams().await && self.listing_failure.is_none())
    }

    /// Whether the cut-over may go on with the repeats that the final round has found. After a question it needs another round,
    /// because the source can change meanwhile.
    async fn may_repeat(&mut self, wanted: &Wanted) -> anyhow::Result<bool> {
        let repeats: Vec<String> = self.unpromoted().flat_map(Transfer::repeats).cloned().collect();
        let can_ask = wanted.is_typed.get() || (self.options.cutover && !self.options.yes);
        if !can_ask || repeats.iter().all(|warning| self.shown_repeats.contains(warning)) {
            return Ok(true);
        }
        repeats.iter().for_each(|warning| eprintln!("Warning: {warning}"));
        self.shown_repeats = repeats;
        let remedy = "let these consumers finish their pending messages on the source";
        if self.options.cutover {
            ensure!(ask("Cut over anyway?").await?, "no stream was cut over: {remedy}");
        } else {
            wanted.cutover.set(false);
            eprintln!("Still following; {remedy}, or type `cutover` again to accept this.");
        }
        Ok(false)
    }

    /// Reads the source again, and returns the streams that this run copies and that have changed since their last turn.
    async fn changed_streams(&mut self) -> anyhow::Result<Vec<String>> {
        self.source.survey().await?;
        let copies = self
            .streams
            .values_mut()
            .map(|entry| &mut entry.copy)
            .filter(|copy| copy.is_copied_by_this_run());
        let checks = futures::stream::iter(copies).map(async |copy| {
            let before = copy.activity().map(|seen| seen.changed_at);
            copy.observe().await?;
            anyhow::Ok(
                (copy.activity().map(|seen| seen.changed_at) != before).then(|| copy.name().to_owned()),
            )
        });
        let changed: Vec<Option<String>> = checks.buffered(CONCURRENCY).try_collect().await?;
        Ok(changed.into_iter().flatten().collect())
    }

    /// Promotes origins before the streams that mirror or source them.
    async fn promote(&mut self) -> anyhow::Result<()> {
        let wait = self.options.wait;
        let edges: Vec<(String, String)> = (self.unpromoted())
            .flat_map(|copy| {
                copy.origins().into_iter().map(move |origin| (origin.to_owned(), copy.name().to_owned()))
            })
            .collect();
        let depths = graph::depths(edges.iter().map(|(origin, reader)| (origin.as_str(), reader.as_str())));
        let remaining: BTreeSet<String> = self.unpromoted().map(|copy| copy.name().to_owned()).collect();
        let copies = self.streams.values_mut().map(|entry| &mut entry.copy);
        let copies = copies.filter(|copy| remaining.contains(copy.name()));
        for copies in graph::waves(copies, |copy| depths.get(copy.name()).copied().unwrap_or(0)) {
            let promotions = futures::stream::iter(copies).map(async |copy| {
                let started = Instant::now();
                loop {
                    match copy.promote().await {
                        Err(error) if is_transient(&error) && started.elapsed() < wait => {
                            sleep(PAUSE_MIN).await
                        }
                        result => return result.with_context(|| format!("stream {}", copy.name())),
                    }
                }
            });
            let results: Vec<anyhow::Result<()>> = promotions.buffer_unordered(CONCURRENCY).collect().await;
            let result: anyhow::Result<()> = results.into_iter().collect();
            result.context("the cut-over is incomplete; run the command again to finish it")?;
        }
        Ok(())
    }

    async fn check_late_writes(&mut self) -> anyhow::Result<()> {
        let changed = self
            .changed_streams()
            .await
            .context("cut over, but the source could not be checked afterwards")?;
        let late = self.streams.iter().filter_map(|(name, entry)| match entry.copy.lag() {
            0 => changed.contains(name).then(|| format!("{name} has changed")),
            lag => Some(format!("{name} has {} more messages", HumanCount(lag))),
        });
        let late: Vec<String> = late.collect();
        ensure!(
            late.is_empty(),
            "the source was written after the cut-over, and those writes are not on the target: {}",
            listed(&late)
        );
        Ok(())
    }

    /// Why a cut-over cannot happen now.
    fn obstacles(&self) -> String {
        let mut obstacles: Vec<String> =
            self.failures().map(|(what, failure)| format!("{what}: {}", failure.text)).collect();
        for copy in self.unpromoted() {
            let change = copy.activity().and_then(|seen| seen.change.as_ref());
            match change.filter(|_| !copy.is_idle_for(self.options.idle.max(PAUSE_MIN))) {
                Some(change) => {
                    obstacles.push(format!("{} is still in use on the source: {change}", copy.name()))
                }
                None if copy.reached() < Reached::Verified => {
                    obstacles.push(format!("{} is behind", copy.name()))
                }
                None => {}
            }
        }
        if obstacles.is_empty() { "the source is still in use".to_owned() } else { listed(&obstacles) }
    }

    fn status(&self) -> String {
        let lag: u64 = self.unpromoted().map(Transfer::lag).sum();
        let idle =
            self.unpromoted().filter_map(Transfer::activity).map(|seen| seen.changed_at.elapsed()).min();
        format!(
            "Following {} streams: {} messages behind, {} failing; the source last changed {} s ago.",
            self.unpromoted().count(),
            HumanCount(lag),
            self.failures().count(),
            idle.unwrap_or_default().as_secs()
        )
    }

    fn report(&self, state: State, planned_warnings: &[String]) -> Report {
        let streams = self.streams.values().map(|entry| StreamReport {
            error: entry.failure.as_ref().map(|failure| failure.text.clone()),
            ..entry.copy.report()
        });
        let mut warnings = planned_warnings.to_vec();
        if state == State::CutOver {
            // The partitions of a topic have the same warnings.
            let found: BTreeSet<String> =
                self.streams.values().flat_map(|entry| entry.copy.warnings()).collect();
            warnings.extend(found.into_iter().filter(|warning| !planned_warnings.contains(warning)));
        }
        Report { state, streams: streams.collect(), warnings, ..Report::default() }
    }
}

impl<T> Entry<T> {
    fn new(copy: T) -> Self {
        Self { copy, failure: None }
    }
}

impl Failure {
    /// Keeps the outcome of an attempt, and prints a failure that is new, or its end.
    fn record(slot: &mut Option<Self>, result: anyhow::Result<()>, what: &str, progress: &Progress) {
        let before = slot.take();
        let Err(error) = result else {
            if before.is_some() {
                progress.note(&format!("{what}: recovered"));
            }
            return;
        };
        let (text, latest) = (format!("{error:#}"), Instant::now());
        if before.as_ref().is_none_or(|before| before.text != text) {
            progress.note(&format!("{what}: {text}"));
        }
        let since = before.map_or(latest, |before| before.since);
        *slot = Some(Self { text, is_transient: is_transient(&error), since, latest });
    }

    fn may_retry(&self) -> bool {
        self.is_transient || self.latest.elapsed() >= FAILURE_PAUSE
    }
}

fn instructions(has_terminal: bool) -> String {
    let how = match has_terminal {
        true => "type `cutover`. Enter alone shows the status".to_owned(),
        false => format!("run `kill -USR1 {}`", std::process::id()),
    };
    format!("Following the source. To cut over, stop its clients, then {how}.")
}

fn listed(items: &[String]) -> String {
    match items.split_at_checked(NAMED_MAX) {
        Some((named, rest)) if !rest.is_empty() => format!("{}; and {} more", named.join("; "), rest.len()),
        _ => items.join("; "),
    }
}
