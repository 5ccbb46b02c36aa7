//! The origin's end of a feed: accepts a channel from another site, and streams the stream's messages into it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use levee_broker_core::feed::{FeedSender, Next, standby};
use levee_broker_core::mirror::readers;
use levee_cluster::site::{Channel, ChannelReceiver, Incoming};
use levee_meta::remote_request::RemoteAccount;
use levee_meta::server::Server;
use levee_protocol::api::ApiError;
use levee_protocol::api::site::DIVERGED_FROM_KEY;
use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::{Registration, RemoteStream, SiteCommand};
use levee_protocol::feed::{Progress, Subscribe, Update};
use levee_protocol::ids::{AccountName, GroupId, StreamName};
use levee_protocol::mirror::{FetchAnswer, FetchRequest};
use levee_raft::ProposeError;
use levee_replica::stream::ingest::StandbySeqs;
use levee_replica::stream::{LeaderHandle, Replica};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, mpsc, watch};

use crate::mirror::origin::{accept_reader, respond_with_terms, track_reader};
use crate::replication::{Replicator, fencing, tunnel};

/// A reader sends its first frame with the channel.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a feed that waits for its reader checks that this server still leads.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A feed goes on without a renewal of its lease that takes longer.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Standbys of one stream.
const STANDBYS_MAX: usize = 64;

/// The ends of a feed that face the reader.
pub(super) struct Ends {
    /// The reader's latest report.
    pub(super) progress: watch::Receiver<Progress>,
    /// Encoded updates.
    pub(super) updates: mpsc::Sender<Bytes>,
}

/// Why a feed ends before its reader closes it.
enum Ended {
    NotLeader,
    Refused(ApiError),
    Closed,
}

impl From<ApiError> for Ended {
    fn from(error: ApiError) -> Self {
        if error == ApiError::not_available() { Self::NotLeader } else { Self::Refused(error) }
    }
}

/// Serves one channel.
pub(super) async fn accept(replicator: Weak<Replicator>, incoming: Incoming) {
    let Incoming { site, account, channel: Channel { mut sender, mut receiver, .. } } = incoming;
    let Ok(Ok(Some(frame))) = tokio::time::timeout(SUBSCRIBE_TIMEOUT, receiver.recv()).await else { return };
    let Some(replicator) = replicator.upgrade() else { return };
    let Some(subscribe) = authenticated(
        frame,
        RemoteAccount { site: &site, account: &account },
        replicator.host.nodes.domain(),
    ) else {
        return tracing::warn!("refused a feed to site {site}: its subscription is malformed");
    };
    let (report, progress) = watch::channel(Progress::default());
    let (updates, mut outgoing) = mpsc::channel(1);
    let send = async {
        while let Some(update) = outgoing.recv().await
            && sender.send(update).await.is_ok()
        {}
        outgoing.close();
    };
    let serve = route(&replicator, &account, subscribe, Ends { progress, updates });
    // Either branch ends the feed, so nothing is resumed after it is cancelled.
    tokio::select! {
        _ = futures::future::join(serve, send) => {}
        () = receive_progress(&mut receiver, &report, &site) => {}
    }
}

/// The subscription in a frame, with the site and account that the link has authenticated.
fn authenticated(
    frame: Bytes,
    RemoteAccount { site, account }: RemoteAccount<'_>,
    own_site: &str,
) -> Option<Subscribe> {
    let mut subscribe = Subscribe::decode(frame).ok()?;
    let request = &mut subscribe.request;
    request.account = account.as_str().to_owned();
    let reader = request.reader.as_mut()?;
    StreamName::parse(&reader.stream).ok()?;
    readers::identify(reader, site, own_site);
    Some(subscribe)
}

async fn receive_progress(receiver: &mut ChannelReceiver, report: &watch::Sender<Progress>, site: &str) {
    while let Ok(Some(frame)) = receiver.recv().await {
        match Progress::decode(frame) {
            Ok(progress) => drop(report.send_replace(progress)),
            Err(error) => return tracing::warn!("closed a feed to site {site}: {error}"),
        }
    }
}

/// Serves the feed here, through the leader, or tells the reader where the leader is.
async fn route(replicator: &Replicator, account: &AccountName, subscribe: Subscribe, ends: Ends) {
    let group = replicator.host.server.directory().group(account, &subscribe.request.stream);
    let leader = group.and_then(|group| replicator.host.server.directory().leader(group));
    match leader.filter(|leader| *leader != replicator.host.nodes.node()) {
        Some(leader) if subscribe.may_tunnel => {
            tunnel::carry(replicator.host.nodes.peers(), leader, &subscribe, ends).await
        }
        Some(_) | None => serve(replicator, account, subscribe, ends).await,
    }
}

/// Serves a feed until it ends, and then tells the reader why.
pub(super) async fn serve(replicator: &Replicator, account: &AccountName, subscribe: Subscribe, ends: Ends) {
    let group = replicator.host.server.directory().group(account, &subscribe.request.stream);
    let ended = match group.and_then(|group| replicator.host.local_leader(group)) {
        Some(led) => Box::pin(stream(replicator, &led, subscribe, &ends)).await,
        // A server that has just started may not know the stream yet.
        None if group.is_some() || !*replicator.host.nodes.meta().caught_up().borrow() => Ended::NotLeader,
        None => Ended::Refused(ApiError::stream_not_found()),
    };
    let last = match ended {
        Ended::NotLeader => redirect(&replicator.host.server, group),
        Ended::Refused(error) => Update::refused(&error),
        Ended::Closed => return,
    };
    // The reader may be gone.
    let _ = ends.updates.send(last.encode_to_vec().into()).await;
}

fn redirect(server: &Server, group: Option<GroupId>) -> Update {
    let leader = group.and_then(|group| server.directory().leader(group));
    let leader =
        leader.filter(|leader| *leader != server.nodes.node()).map(|leader| server.nodes.name(leader));
    let answer = FetchAnswer { elsewhere: true, ..FetchAnswer::default() };
    Update { answer, leader: leader.unwrap_or_default(), ..Update::default() }
}

async fn stream(replicator: &Replicator, led: &LeaderHandle, mut subscribe: Subscribe, ends: &Ends) -> Ended {
    if let Some(answer) = respond_with_terms(&replicator.host.server, led, &subscribe.request).await {
        // The reader closes the feed.
        let _ = ends.updates.send(Update { answer, ..Update::default() }.encode_to_vec().into()).await;
        let _ = tokio::time::timeout(SUBSCRIBE_TIMEOUT, ends.updates.closed()).await;
        return Ended::Closed;
    }
    let reader = subscribe.request.reader.clone().unwrap_or_default();
    let standby = RemoteStream { site: reader.site, stream: reader.stream };
    let position = subscribe.standby.as_ref().map(|position| Progress {
        stored_seq: position.last_seq,
        confirmed_seq: position.confirmed_seq,
        promotion_seq: position.promotion_seq,
        ..Progress::default()
    });
    let registered = match position {
        Some(_) => register(&replicator.host.server, led, &subscribe, &standby).await,
        None => accept_reader(&replicator.host.server, &led.replica, &mut subscribe.request).await,
    };
    if let Err(error) = registered {
        return error.into();
    }
    if reader.leaves {
        let _ = ends.updates.send(Update::default().encode_to_vec().into()).await;
        return Ended::Closed;
    }
    if position.is_some() {
        // The comparison records that the name is protected, which must outlast the standby.
        replicator.shared.due.add(led.replica.group_id());
    }
    let (name, request) = (subscribe.request.stream.clone(), subscribe.request.clone());
    let sender = match led.replica.read(|machine, _| FeedSender::new(machine, subscribe)) {
        // Only this task locks it.
        Ok(sender) => Mutex::new(sender.sharing(&replicator.shared.copy_budget)),
        Err(error) => return error.into(),
    };
    let renewed = Notify::new();
    let reports = async {
        match position {
            Some(position) => {
                let confirmations = confirm(led, standby, position, ends.progress.clone());
                let renewals = keep_lease(
                    &replicator.host.server,
                    &led.replica,
                    &sender,
                    ends.progress.clone(),
                    &renewed,
                );
                // Either branch ends the feed.
                tokio::select! {
                    biased;
                    ended = confirmations => ended,
                    ended = renewals => ended,
                }
            }
            None => settle(&replicator.host.server, led, request, ends.progress.clone()).await,
        }
    };
    // Each branch ends the feed, so nothing is resumed after it is cancelled.
    tokio::select! {
        biased;
        ended = reports => ended,
        ended = send_updates(&replicator.host.server, led, &name, &sender, ends, &renewed) => ended,
        () = displaced(led, &name) => Ended::NotLeader,
    }
}

/// Records in the stream's log that a standby follows it, or no longer does.
async fn register(
    server: &Server,
    LeaderHandle { replica, .. }: &LeaderHandle,
    subscribe: &Subscribe,
    standby: &RemoteStream,
) -> Result<(), ApiError> {
    let leaves = subscribe.request.reader.as_ref().is_some_and(|reader| reader.leaves);
    levee_meta::site_levels::require_floor(server, &standby.site, &replica.assignment().account).await?;
    if let Some(position) = &subscribe.standby {
        fencing::check_history(server, replica, position, subscribe.request.witness, standby).await?;
    }
    let is_changed = replica.read(|machine, _| {
        let is_known = machine.site().standbys().contains(standby);
        if leaves {
            return Ok(is_known);
        }
        subscribe.standby.iter().try_for_each(|position| standby::check_position(machine, position))?;
        if !is_known && machine.site().standbys().len() >= STANDBYS_MAX {
            return Err(ApiError::replication_refused(format_args!(
                "the origin has {STANDBYS_MAX} standbys"
            )));
        }
        Ok(!is_known)
    })?;
    if !is_changed {
        return Ok(());
    }
    let standby = standby.clone();
    if leaves {
        let (now, command) = (replica.now(server.clock()), SiteCommand::RemoveStandby(standby));
        let removed = replica.commit(&StreamCommand::Site { now, command }).await;
        return removed.map(drop).map_err(|error| replica.failed("removing a standby", &error));
    }
    let contact_seq = subscribe.standby.as_ref().map_or(0, |position| position.last_seq);
    let (now, registration) = (replica.now(server.clock()), Registration { standby, contact_seq });
    let added = replica.commit(&StreamCommand::RenewLease { now, registration }).await;
    added.map(drop).map_err(|error| replica.failed("adding a standby", &error))
}

/// Renews a standby's lease while it reports progress. This runs beside the updates, so that they do not wait for the disk.
async fn keep_lease(
    server: &Server,
    replica: &Replica,
    sender: &Mutex<FeedSender>,
    mut progress: watch::Receiver<Progress>,
    renewed: &Notify,
) -> Ended {
    while progress.changed().await.is_ok() {
        sender.lock().on_progress(&progress.borrow_and_update());
        let Some(registration) = replica.read(|machine, _| sender.lock().renewal(machine)) else { continue };
        let renewal = StreamCommand::RenewLease { now: replica.now(server.clock()), registration };
        match tokio::time::timeout(RENEWAL_TIMEOUT, replica.commit(&renewal)).await {
            Ok(Ok(_)) => {}
            // A full or stalled disk must not keep a standby from catching up.
            Ok(Err(ProposeError::NoSpace)) | Err(_) => sender.lock().waive_renewal(),
            // The failure is logged, and the next report tries again.
            Ok(Err(error)) => drop(replica.failed("renewing a standby's lease", &error)),
        }
        renewed.notify_one();
    }
    Ended::Closed
}

async fn send_updates(
    server: &Server,
    led: &LeaderHandle,
    name: &str,
    sender: &Mutex<FeedSender>,
    ends: &Ends,
    renewed: &Notify,
) -> Ended {
    let mut progress = ends.progress.clone();
    // Keeps a fetched message cached until it is read.
    let mut _fetch;
    loop {
        let moved = led.leader.moved();
        tokio::pin!(moved);
        // Before the poll, so that a commit in between is not missed.
        moved.as_mut().enable();
        if !is_leading(led) {
            return Ended::NotLeader;
        }
        if progress.has_changed().unwrap_or(false) {
            sender.lock().on_progress(&progress.borrow_and_update());
        }
        let (now, has_credit) = (led.replica.now(server.clock()), sender.lock().has_credit());
        match led.replica.try_read_messages(|machine, view| sender.lock().poll(machine, view, now)) {
            // A standby must not take the configuration that comes with another name.
            Ok(Next::Send(update)) if update.changes.is_some() && is_renamed(led, name) => {
                return Ended::NotLeader;
            }
            Ok(Next::Send(mut update)) => {
                if sender.lock().accepts_compression() {
                    update.answer.block = led.replica.compressed(&update.answer.block);
                }
                // A standby that is ahead of its origin would have to stop.
                if led.replica.group().sync_committed().await.is_err() {
                    return Ended::NotLeader;
                }
                if ends.updates.send(update.encode_to_vec().into()).await.is_err() {
                    return Ended::Closed;
                }
                if update.answer.through < update.answer.last_seq {
                    // Publishers come before a catch-up.
                    tokio::task::yield_now().await;
                }
            }
            Ok(Next::Continue) => tokio::task::yield_now().await,
            Ok(Next::Fetch(seq)) => match led.replica.fetch_tiered(seq).await {
                Ok(fetch) => _fetch = fetch,
                Err(error) => return ApiError::stream_general(error).into(),
            },
            // All are cancel safe.
            Ok(Next::Wait(span)) => tokio::select! {
                () = moved, if has_credit => {}
                () = renewed.notified() => {}
                changed = progress.changed(), if !has_credit => match changed {
                    Ok(()) => sender.lock().on_progress(&progress.borrow()),
                    Err(_) => return Ended::Closed,
                },
                () = tokio::time::sleep(span.to_std()) => {}
            },
            Err(error) => return error.into(),
        }
    }
}

/// Passes a standby's commits on to the publishes that wait for them.
async fn confirm(
    led: &LeaderHandle,
    standby: RemoteStream,
    mut report: Progress,
    mut progress: watch::Receiver<Progress>,
) -> Ended {
    let ingest = &led.leader.ingest;
    let feed = ingest.standbys.connect(standby);
    loop {
        let [kept, confirmed] =
            [report.promotion_seq, report.confirmed_seq].map(|seq| seq.unwrap_or(report.stored_seq));
        feed.confirm(StandbySeqs { kept, confirmed, transactions: report.transactions });
        ingest.on_confirmed();
        if progress.changed().await.is_err() {
            return Ended::Closed;
        }
        report.clone_from(&progress.borrow_and_update());
    }
}

/// Lets a work-queue or interest origin remove what an ordinary mirror or source has committed.
async fn settle(
    server: &Server,
    led: &LeaderHandle,
    mut request: FetchRequest,
    mut progress: watch::Receiver<Progress>,
) -> Ended {
    while progress.changed().await.is_ok() {
        let Progress { stored_seq, identity, history, .. } = progress.borrow_and_update().clone();
        if let Some(reader) = &mut request.reader {
            (reader.stored, reader.identity, reader.history) = (stored_seq, identity, history);
        }
        if let Err(error) = track_reader(server, &led.replica, &request).await {
            return error.into();
        }
    }
    Ended::Closed
}

fn is_leading(LeaderHandle { replica, leader }: &LeaderHandle) -> bool {
    replica.leader().is_some_and(|current| Arc::ptr_eq(&current, leader))
}

/// Whether a rejoin has set the stream of that name aside, or it has become a partition.
fn is_renamed(led: &LeaderHandle, name: &str) -> bool {
    let config = &led.replica.assignment().config;
    config.name != name
        && (config.whole_name() == name
            || config.metadata.get(DIVERGED_FROM_KEY).is_some_and(|former| former == name))
}

/// Returns when this server no longer leads the stream, or that has lost `name`.
async fn displaced(led: &LeaderHandle, name: &str) {
    while is_leading(led) && !is_renamed(led, name) {
        tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
    }
}
