//! `levee site protect`: creates standbys here for the streams of another site.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use levee_failover::protect::Plan;
use levee_protocol::api::replicas::{default_count, of_standby};
use levee_protocol::api::site::protection::{Exclusions, Policy};
use levee_protocol::api::site::records::{RecordKind, UnreadableRecord};
use levee_protocol::api::site::resources::MQTT_SESSIONS;
use levee_protocol::api::site::{
    ConflictKind, InfoRequest, ProtectRule, Replication, Role, may_protect, standby_config,
};
use levee_protocol::api::{StreamInfoRequest, call, code};

use crate::api_error;
use crate::exit::OrInvalid as _;
use crate::site::accounts::Accounts;
use crate::site::api::Snapshot;
use crate::site::check::{Failover, Findings, resource_blockers};
use crate::site::clients::{moves, ties};
use crate::site::report::{Outcome, Report, Row};
use crate::site::{Options, accounts, catch_up, exclusions, orphans, partitions, resources};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Protect {
    /// Replicas of each new standby. [default: as many as its origin has, at most one for each server here]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i32).range(1..=5))]
    replicas: Option<i32>,
    /// Leave out the streams whose names match, now and later; may be repeated. * stands for any text. The patterns replace
    /// those of an earlier run, and an empty one just removes those.
    #[arg(long, value_name = "PATTERN", conflicts_with_all = ["streams", "stop"])]
    exclude: Vec<String>,
    /// Do not wait until the standbys have caught up.
    #[arg(long)]
    no_wait: bool,
    /// Stop creating standbys for later streams, and reporting those without one. Existing standbys stay. Run it
    /// in both sites to free the names of deleted standbys for unrelated streams.
    #[arg(long, conflicts_with_all = ["streams", "all"])]
    stop: bool,
    #[command(flatten)]
    options: Options,
}

impl Protect {
    pub(super) async fn run(&mut self) -> Result<()> {
        self.exclusions(Ok(Exclusions::default()))?.check().map_err(anyhow::Error::from).or_invalid()?;
        let (Accounts { snapshots: sites, without_jetstream, .. }, mut report) =
            self.options.connect().await?;
        if self.options.includes_clients() && !self.stop {
            report.notes.push(self.confirm_and_tie(&sites, &without_jetstream).await?);
        }
        self.in_accounts(&sites, &mut report).await?;
        if self.options.all_accounts {
            report
                .notes
                .push(self.set_later_accounts(&sites[0]).await.context("set the rule for later accounts")?);
        }
        report.finish(&self.options)
    }

    /// Shows the plan, asks, and ties the clients to the other site. Returns a note.
    async fn confirm_and_tie(&self, sites: &[Snapshot], without_jetstream: &[Snapshot]) -> Result<String> {
        let (options, from, site) = (&self.options, self.options.from.as_str(), sites[0].name());
        sites[0].check_remote(from)?;
        let mut untied = Vec::new();
        for here in sites.iter().chain(without_jetstream) {
            if ties::is_needed(here, from, &self.exclusions(exclusions::of_rule(here, from))?).await? {
                untied.push(here);
            }
        }
        let admitted = |sites: &[&Snapshot]| {
            format!("the NATS, Kafka and MQTT clients{}", moves::of_accounts(sites.iter().copied()))
        };
        let mut all: Vec<&Snapshot> = sites.iter().chain(without_jetstream).collect();
        if options.dry_run {
            return Ok(format!("Only {from} would admit {}.", admitted(&all)));
        }
        let mut preview = self.clone();
        preview.options.dry_run = true;
        let mut planned = Report::new(site, &preview.options);
        preview.in_accounts(sites, &mut planned).await?;
        // The other site may not serve such an account at all.
        for sites in [&mut all, &mut untied] {
            sites.retain(|here| !planned.has_failed_as_a_whole(here.account()));
        }
        ensure!(!all.is_empty(), "nothing was changed:\n{}", planned.into_plan());
        let clients = admitted(&all);
        let plan = format!(
            "{}Later streams of {from} will get standbys too, and only {from} will admit {clients}.\n",
            planned.into_plan()
        );
        options.confirm(&plan, &format!("Make {site} stand by for {from}?"))?;
        ties::tie(untied, from).await?;
        Ok(format!("{site} turns {clients} away until it takes over."))
    }

    async fn in_accounts(&self, sites: &[Snapshot], report: &mut Report) -> Result<()> {
        let results =
            futures::stream::iter(sites).map(|here| self.in_account(here)).buffered(accounts::CONCURRENCY);
        for (here, result) in sites.iter().zip(results.collect::<Vec<_>>().await) {
            report.absorb(here.account(), result)?;
        }
        Ok(())
    }

    /// The patterns of this run, given those of the last. Those need not parse if this run replaces or removes them.
    fn exclusions(&self, before: Result<Exclusions, UnreadableRecord>) -> Result<Exclusions> {
        if self.exclude.is_empty() && !self.stop {
            return Ok(before?);
        }
        Ok(Exclusions(self.exclude.iter().filter(|pattern| !pattern.is_empty()).cloned().collect()))
    }

    /// What the flags make of an earlier policy.
    fn policy(&self, replicas: i32, exclude: Result<Exclusions, UnreadableRecord>) -> Result<Policy> {
        let (from, replicas) = (self.options.from.clone(), self.replicas.unwrap_or(replicas));
        Ok(Policy {
            rule: ProtectRule { from, replicas, remove: self.stop },
            exclude: self.exclusions(exclude)?,
        })
    }

    /// Returns a note.
    async fn set_later_accounts(&self, here: &Snapshot) -> Result<String> {
        if !self.options.dry_run {
            let before = here.protection.later_accounts.iter().find(|one| one.rule.from == self.options.from);
            let Policy { rule, exclude } = before.cloned().unwrap_or_default();
            let readable = here.protection.require_readable(&RecordKind::LaterAccounts, &self.options.from);
            here.api
                .in_own_account()
                .call(call::site_later_accounts(self.policy(rule.replicas, readable.map(|()| exclude))?))
                .await?;
        }
        let state = match (self.stop, self.options.dry_run) {
            (true, _) => "are not protected",
            (false, true) => "would be protected too",
            (false, false) => "are protected too",
        };
        Ok(format!("Accounts that the link lists later {state}."))
    }

    async fn in_account(&self, here: &Snapshot) -> Result<Report> {
        let (options, from) = (&self.options, self.options.from.as_str());
        let mut report = Report::new(here.name(), options);
        if self.stop {
            let is_unreadable = here.protection.unreadable.iter().any(|record| record.name == from);
            if !has_rule(here, from) && !here.protection.protected_by.contains_key(from) && !is_unreadable {
                here.check_remote(from)?;
            }
            self.set_rule(here).await?;
            report.notes.push(format!("Streams that {from} creates from now on get no standby here."));
            return Ok(report);
        }

        let there = here.of_remote(from).await?;
        report.learn_partitions(&there);
        let patterns = if options.selects_all() {
            self.exclusions(exclusions::of_rule(here, from))?
        } else {
            Exclusions::default()
        };
        let is_excluded = |name: &str| exclusions::leaves_out(&patterns, here, &there, name);
        let replaced = if options.selects_all() && !is_excluded(MQTT_SESSIONS) {
            resources::replace_mqtt_streams(&here.api, from, options.dry_run).await
        } else {
            BTreeMap::new()
        };
        let Plan { selected: mut names, mut missing, mut left_out } =
            Plan::new(here, &there, options.selected(), &replaced);
        names.retain(|name| !is_excluded(name));
        orphans::fail_forgotten(here, &there, options.selected(), &mut left_out).await?;
        exclusions::excuse(&patterns, here, &there, &mut left_out);
        left_out.extend(missing.extract_if(.., |name| is_excluded(name)).map(exclusions::skipped));
        let mut standbys: Vec<Row> = left_out.iter().map(|stream| Row::left_out(stream, here)).collect();
        let create = async |name: &str| {
            create_standby(here, &there, name, self.replicas, options.dry_run, options).await
        };
        standbys.extend(options.for_each("Creating standbys", missing, create).await);
        // After the standbys, so that the servers do not race this command to create them.
        if options.selects_all() {
            self.set_rule(here).await.context("protect the streams that are created later")?;
            let verb = if options.dry_run { "would get" } else { "get" };
            let except = exclusions::clause(&patterns);
            report
                .notes
                .push(format!("Streams that {from} creates later {verb} a standby here too{except}."));
        }

        if self.no_wait || options.dry_run {
            report.streams.extend(standbys);
        } else {
            report.streams.extend(catch_up::wait_for_all(&here.api, standbys, &there, options).await);
        }
        self.check(here, &there, &mut report).await?;
        let resources =
            resources::check(&here.api, from).await.of_streams(|stream| partitions::covers(&names, stream));
        if !self.no_wait {
            report.fail_where(|stream| resource_blockers(&resources, stream));
        }
        report.add_resources(here.account(), resources);
        Ok(report)
    }

    /// Fails the streams whose standbys could not take over. The standbys stay, because they still keep the messages.
    async fn check(&self, here: &Snapshot, there: &Snapshot, report: &mut Report) -> Result<()> {
        let (mut standbys, mut origins) = (Vec::new(), Vec::new());
        for row in
            report.streams.iter().filter(|row| !matches!(row.result, Outcome::Failed | Outcome::Skipped))
        {
            // A new standby may not know its origin's configuration yet.
            if row.result == Outcome::Unchanged || !(self.no_wait || self.options.dry_run) {
                standbys.push(row.stream.as_str());
            } else {
                origins.push(row.stream.as_str());
            }
        }
        let mut findings =
            Findings::of_promotions(here, there.name(), &standbys, Failover::Unplanned).await?;
        // Each of these origins exists, whatever its standby remembers.
        findings.forget(ConflictKind::OriginLost);
        let survey_replicas =
            self.replicas.unwrap_or_else(|| i32::try_from(here.status.servers).unwrap_or(i32::MAX));
        let request = InfoRequest { config: true, survey: true, survey_replicas, ..InfoRequest::default() };
        let mut configs = Vec::new();
        for origin in self
            .options
            .for_each("Checking", origins, async |name| there.api.info_with(name, &request).await)
            .await
        {
            let Replication { origin_config, survey, .. } = origin?;
            configs.extend(origin_config.map(|config| *config));
            survey
                .into_iter()
                .flat_map(|survey| survey.conflicts)
                .for_each(|conflict| findings.add(conflict));
        }
        findings.merge(Findings::of_configurations(here, there.name(), configs, self.replicas).await?);
        let findings = findings.without_transient();
        report.fail_where(|stream| {
            findings.blockers(stream).map(|reason| format!("a promotion would fail: {reason}"))
        });
        report.add_findings(here.account(), &findings);
        Ok(())
    }

    async fn set_rule(&self, here: &Snapshot) -> Result<()> {
        if !self.options.dry_run {
            let from = self.options.from.as_str();
            let before = here.status.protects.iter().find(|rule| rule.from == from).map(|rule| rule.replicas);
            set_policy(here, self.policy(before.unwrap_or(0), exclusions::of_rule(here, from))?).await?;
        }
        Ok(())
    }
}

async fn set_policy(site: &Snapshot, policy: Policy) -> Result<()> {
    site.api.call(call::site_policy(&policy)).await
}

/// Whether `protect --all` covers the streams that `origin` creates, with standbys in `standby`.
pub(super) fn has_rule(standby: &Snapshot, origin: &str) -> bool {
    standby.status.protects.iter().any(|rule| rule.from == origin)
}

/// After a failover, protects the streams that the new origin creates as those of the old one were. Returns a note.
pub(super) async fn reverse_rule(old_origin: &Snapshot, new_origin: &Snapshot) -> String {
    let (site, from) = (old_origin.name(), new_origin.name());
    let rule = ProtectRule { from: from.to_owned(), ..ProtectRule::default() };
    let exclude = match exclusions::of_rule(new_origin, site) {
        Ok(exclude) => exclude,
        Err(record) => return format!("{} In {from}, {record}.", missing_rule(site, from)),
    };
    let except = exclusions::clause(&exclude);
    match set_policy(old_origin, Policy { rule, exclude }).await {
        Ok(()) => format!("Streams that {from} creates later get a standby in {site}{except}."),
        Err(error) => format!("{} The attempt failed: {error:#}", missing_rule(site, from)),
    }
}

pub(super) fn missing_rule(site: &str, from: &str) -> String {
    format!(
        "Warning: streams that {from} creates later get no standby, unless you run in {site}: levee site protect"
    )
}

/// Creates the standby of a stream that only the other site has. A dry run only checks that it may have one.
pub(super) async fn create_standby(
    here: &Snapshot,
    there: &Snapshot,
    name: &str,
    replicas: Option<i32>,
    dry_run: bool,
    options: &Options,
) -> Row {
    let created = async {
        let origin = there.api.call(call::stream_details(name, &StreamInfoRequest::default())).await?.info;
        if let Err(reason) = may_protect(&origin.config, here.name()) {
            return Ok(Row::not_applicable(name, reason, options));
        }
        let request = InfoRequest { config: true, ..InfoRequest::default() };
        let awaits_growth = there.api.info_with(name, &request).await?.awaits_growth;
        let servers = here.status.servers;
        let replicas = replicas.unwrap_or_else(|| of_standby(&origin.config, awaits_growth, servers));
        let detail = |count: i32| format!("new standby of {} (R{count})", options.from);
        let mut count = if replicas == 0 { default_count(servers) } else { replicas };
        if dry_run {
            return Ok(Row::new(name, Outcome::Planned, detail(count)));
        }
        let config = standby_config(&origin.config, &options.from, replicas);
        let created = here.api.call(call::stream_create(&config)).await;
        if let Err(error) = created.map(|created| count = created.config.num_replicas) {
            // The rule of an earlier `protect --all` may have created it meanwhile.
            let is_taken = api_error::has_code(&error, code::STREAM_NAME_EXISTS);
            let is_standby = |local: Replication| local.role == Role::Standby && local.site == options.from;
            if !(is_taken && here.api.info(name).await.is_ok_and(is_standby)) {
                return Err(error);
            }
        }
        Ok(Row::new(name, Outcome::Done, detail(count)))
    };
    created.await.unwrap_or_else(|error| Row::failed(name, &error))
}
