//! One view of a cluster, built from the reports of its servers (broker/design/operations.md). `levee status` and the console
//! collect the reports and render the view.

mod extras;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::ids::REMOVED_SERVER;
use levee_protocol::topic::{self, PartitionName};

pub use self::extras::{Extras, Losses};
pub use self::stream::{Stream, is_part};
use crate::problemz::condition::Condition;
use crate::problemz::missing_account::MissingAccounts;
use crate::problemz::{self, Problem, Problemz, inferred, kinds};

/// A stream's account and name.
pub type Key = (String, String);

/// What a reader has collected, in any order.
#[derive(Default)]
pub struct Reports {
    /// The reports of replicas, and streams of which the reader only knows that they exist.
    pub streams: Vec<Stream>,
    /// The servers' own lists of problems.
    pub lists: Vec<Problemz>,
    /// What the reader has found out about servers that gave no list. One with a server's name counts as its response.
    pub substitutes: Vec<Problemz>,
    /// The members of the meta group.
    pub members: BTreeSet<String>,
    /// The servers that the reader is in contact with, whether or not they have reported.
    pub reached: BTreeSet<String>,
    /// Leaves out the streams that only a problem names, because they are on other servers.
    pub is_of_one_server: bool,
}

/// The state of a cluster.
#[derive(Debug)]
pub struct View {
    pub meta_leader: Option<String>,
    /// Whether each server is online.
    pub servers: BTreeMap<String, bool>,
    /// Errors first.
    pub problems: Vec<Problem>,
    /// A partitioned stream has an entry, and so has each of its partitions.
    pub streams: BTreeMap<Key, Stream>,
}

/// What the reader knows of the servers, by their names.
struct Contacts {
    online: BTreeSet<String>,
    /// Those that gave their own lists.
    listed: BTreeSet<String>,
    /// Those that gave any report.
    responded: BTreeSet<String>,
    /// Those that run, but behind a broken link.
    cut_off: BTreeSet<String>,
}

impl View {
    #[must_use]
    pub fn of(reports: Reports) -> Self {
        let Reports { streams, mut lists, substitutes, mut members, reached, is_of_one_server } = reports;
        // A removed server keeps its seat in the meta group for a few seconds, but is no longer expected to run.
        members.remove(REMOVED_SERVER);
        let mut streams = best_reports(streams);
        let names = |lists: &[Problemz]| -> BTreeSet<String> {
            lists.iter().map(|list| list.server_name.clone()).collect()
        };
        let listed = names(&lists);
        lists.extend(substitutes);
        let responded = names(&lists);
        let named_leaders: Vec<(String, String)> = lists
            .iter()
            .filter_map(|list| Some((list.server_name.clone(), list.meta_leader.clone()?)))
            .collect();
        let mut problems =
            problemz::merge(lists.into_iter().map(|list| overruled_by_leaders(list, &streams)));
        let cut_off = &problemz::behind_broken_links(&problems) - &responded;
        let contacts = Contacts { online: &reached | &cut_off, listed, responded, cut_off };
        let meta_leader = contacts.meta_leader(&named_leaders);

        // A server without its `cluster` block has listed that cause in place of its absent peers and leaders.
        let isolation = || problems.iter().filter(|problem| problem.is(kinds::CLUSTER_BLOCK_MISSING));
        let isolated: BTreeSet<Key> = isolation().filter_map(|one| one.affected.stream_key()).collect();
        // What is out of the reader's reach is unavailable, even if the servers have not noticed yet.
        if isolation().next().is_none() {
            problems.extend(members.difference(&contacts.online).map(|name| inferred::server_offline(name)));
            problems.extend((meta_leader.is_none() && !members.is_empty()).then(inferred::no_meta_leader));
        }
        for (key, stream) in &mut streams {
            if isolated.contains(key) {
                stream.forget_leader();
            } else {
                contacts.settle_leader(stream);
                problems.append(&mut contacts.unlisted_problems(stream));
            }
        }
        problemz::normalize(&mut problems);

        if !is_of_one_server {
            let unhealthy = problems.iter().filter(|problem| problem.is_unhealthy());
            for key in unhealthy.filter_map(|problem| problem.affected.stream_key()) {
                streams
                    .entry(key)
                    .or_insert_with_key(|(account, name)| Stream::unreported(account, name, []));
            }
        }
        add_wholes(&mut streams);
        let servers =
            members.union(&contacts.online).map(|name| (name.clone(), contacts.online.contains(name)));
        judge(&mut streams, &problems);
        Self { meta_leader, servers: servers.collect(), problems, streams }
    }

    #[must_use]
    pub fn stream(&self, account: &str, name: &str) -> Option<&Stream> {
        self.streams.get(&(account.to_owned(), name.to_owned()))
    }

    /// The streams as users know them, which leaves out the partitions.
    pub fn whole_streams(&self) -> impl Iterator<Item = &Stream> {
        self.streams.values().filter(|stream| stream.partition_of.is_none())
    }

    /// The streams and partitions that have replicas, which leaves out the sums of partitions.
    pub fn groups(&self) -> impl Iterator<Item = &Stream> {
        self.streams.values().filter(|stream| stream.partitions.is_empty())
    }

    /// The partitions of a stream, with their indexes.
    pub fn partitions<'a>(&'a self, stream: &'a Stream) -> impl Iterator<Item = (u32, &'a Stream)> {
        let names = stream.partitions.iter();
        names
            .filter_map(|name| Some((PartitionName::parse(name)?.index, self.stream(&stream.account, name)?)))
    }
}

impl Contacts {
    /// Whether the word of others has to do for this server, because it runs and has not spoken for itself.
    fn is_unheard(&self, server: &str) -> bool {
        self.online.contains(server) && !self.responded.contains(server)
    }

    /// `named` has pairs of a server and the leader that it sees. Of two that claim to lead, the one with more followers does.
    fn meta_leader(&self, named: &[(String, String)]) -> Option<String> {
        let claims = named.iter().filter(|(server, leader)| server == leader || self.is_unheard(leader));
        let followers = |leader: &String| named.iter().filter(|(_, seen)| seen == leader).count();
        claims.map(|(_, leader)| leader).max_by_key(|leader| (followers(leader), *leader)).cloned()
    }

    /// Forgets a leader that only a follower names, if that leader is offline, is cut off, or has not confirmed it.
    fn settle_leader(&self, stream: &mut Stream) {
        let named = &stream.cluster.leader;
        let is_credible = self.is_unheard(named) && !self.cut_off.contains(named);
        if !stream.is_leader && !is_credible {
            stream.forget_leader();
        }
    }

    /// The problems that a stream's leader would list, if it has none or that gave no list.
    fn unlisted_problems(&self, stream: &Stream) -> Vec<Problem> {
        let Some(leader) = stream.leader() else { return vec![self.outage(stream)] };
        if self.listed.contains(leader) {
            return Vec::new();
        }
        // Servers that are cut off only seem to be offline.
        let mut found = stream.apparent_problems();
        found.retain(|one| one.affected.server.as_ref().is_none_or(|name| !self.cut_off.contains(name)));
        found
    }

    fn outage(&self, stream: &Stream) -> Problem {
        let affected = stream.affected();
        if let Some(server) = stream.servers.intersection(&self.cut_off).next() {
            kinds::SERVERS_PARTITIONED.of(affected, format!("{server} may lead it behind a broken link"))
        } else if stream.state.is_some() {
            inferred::no_leader(affected)
        } else if stream.servers.iter().eq([REMOVED_SERVER]) {
            inferred::all_replicas_removed(affected)
        } else if stream.servers.is_disjoint(&self.online) {
            inferred::all_replicas_offline(affected)
        } else {
            kinds::STREAM_UNAVAILABLE.of(affected, "no replica responds")
        }
    }
}

fn best_reports(reports: Vec<Stream>) -> BTreeMap<Key, Stream> {
    let mut streams = BTreeMap::<Key, Stream>::new();
    for report in reports {
        let key = report.key();
        let best = match streams.remove(&key) {
            Some(known) => known.better(report),
            None => report,
        };
        streams.insert(key, best);
    }
    streams
}

/// If a server misses the leader of a stream that another server reports to lead, that is its own problem.
fn overruled_by_leaders(mut list: Problemz, streams: &BTreeMap<Key, Stream>) -> Problemz {
    for problem in list.problems.iter_mut().filter(|problem| inferred::is_leaderless(problem)) {
        let stream = problem.affected.stream_key().and_then(|key| streams.get(&key));
        if stream.is_some_and(|stream| stream.is_leader && stream.cluster.leader != list.server_name) {
            let own = inferred::out_of_contact(problem.affected.clone(), &list.server_name);
            *problem = Problem { since: problem.since, ..own };
        }
    }
    list
}

fn add_wholes(streams: &mut BTreeMap<Key, Stream>) {
    for ((account, name), names) in topic::assemble(streams, |stream| stream.config.as_ref()) {
        let keys: Vec<Key> = names.into_iter().map(|partition| (account.clone(), partition)).collect();
        let partitions: Vec<&Stream> = keys.iter().filter_map(|key| streams.get(key)).collect();
        let whole = Stream::of_partitions(&account, &name, &partitions);
        for key in keys {
            streams.entry(key).and_modify(|partition| partition.partition_of = Some(name.clone()));
        }
        streams.insert((account, name), whole);
    }
}

/// Gives each stream its problems, and what follows from them.
fn judge(streams: &mut BTreeMap<Key, Stream>, problems: &[Problem]) {
    for problem in problems {
        if let Some(stream) = problem.affected.stream_key().and_then(|key| streams.get_mut(&key)) {
            stream.problems.push(problem.clone());
        }
    }
    let (missing, mut of_partitions) = (MissingAccounts::among(problems), Vec::new());
    for stream in streams.values_mut() {
        let is_whole = !stream.partitions.is_empty();
        if !is_whole {
            let mut effects = missing.effects(&stream.account, &stream.name, stream.leader());
            stream.problems.append(&mut effects);
        }
        problemz::normalize(&mut stream.problems);
        stream.condition = Condition::of(&stream.problems);
        stream.is_current = stream.condition != Condition::Down && (is_whole || stream.leader().is_some());
        if let Some(whole) = &stream.partition_of {
            of_partitions.push((
                (stream.account.clone(), whole.clone()),
                stream.condition,
                stream.is_current,
            ));
        }
    }
    for (key, condition, is_current) in of_partitions {
        streams.entry(key).and_modify(|whole| {
            whole.condition = whole.condition.max(condition);
            whole.is_current &= is_current;
        });
    }
}
