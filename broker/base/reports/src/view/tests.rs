use serde_json::{Value, json};

use super::*;
use crate::decode;

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn list(server: &str, meta_leader: &str, problems: &[Problem]) -> Problemz {
    let (server_name, meta_leader) = (server.to_owned(), Some(meta_leader.to_owned()));
    Problemz { server_name, meta_leader, problems: problems.to_vec(), ..Problemz::default() }
}

/// The report of `server`, which sees `leader`. It has a consumer without pending messages.
fn replica(name: &str, server: &str, leader: &str, last_seq: u64) -> Stream {
    let peers = ["n1", "n2", "n3"].into_iter().filter(|peer| *peer != server);
    let peers: Vec<Value> = peers.map(|peer| json!({"name": peer, "current": true})).collect();
    let report = json!({
        "name": name,
        "cluster": {"leader": leader, "replicas": peers},
        "state": {"last_seq": last_seq, "messages": last_seq},
        "consumer_detail": [{"name": "C", "num_pending": 0}],
    });
    Stream::reported("A", server, decode(report).unwrap())
}

/// The reports of these servers of three, which follow the meta leader `n1`.
fn reports(servers: &[&str], streams: Vec<Stream>) -> Reports {
    Reports {
        streams,
        lists: servers.iter().map(|server| list(server, "n1", &[])).collect(),
        members: names(&["n1", "n2", "n3"]),
        reached: names(servers),
        ..Reports::default()
    }
}

fn stream<'a>(view: &'a View, name: &str) -> &'a Stream {
    view.stream("A", name).unwrap()
}

fn lag(view: &View) -> Option<u64> {
    stream(view, "S").lag(&stream(view, "S").consumers[0])
}

fn texts(view: &View) -> Vec<String> {
    view.problems.iter().map(Problem::text).collect()
}

#[test]
fn of_two_claimed_leaders_the_one_with_the_later_sequence_and_then_the_later_election_leads() {
    let claim = |server, last_seq, since| {
        let mut report = replica("S", server, server, last_seq);
        report.cluster.leader_since = Some(levee_protocol::time::Timestamp(since));
        report
    };
    for loser in [claim("n3", 4, 9), claim("n3", 5, 1), replica("S", "n3", "n2", 6)] {
        for streams in [vec![claim("n2", 5, 2), loser.clone()], vec![loser, claim("n2", 5, 2)]] {
            let view = View::of(reports(&["n1", "n2", "n3"], streams));

            assert_eq!((stream(&view, "S").leader(), lag(&view)), (Some("n2"), Some(0)));
            assert_eq!(view.problems, []);
        }
    }
}

#[test]
fn of_two_claimed_meta_leaders_the_one_with_more_followers_leads() {
    for (deposed, leader) in [("n1", "n3"), ("n3", "n1")] {
        let lists = vec![list(deposed, deposed, &[]), list("n2", leader, &[]), list(leader, leader, &[])];

        let view = View::of(Reports { lists, ..reports(&["n1", "n2", "n3"], Vec::new()) });

        assert_eq!(view.meta_leader.as_deref(), Some(leader));
    }
}

#[test]
fn a_leader_that_is_offline_leads_nothing_and_the_lag_is_unknown() {
    let view = View::of(reports(&["n2", "n3"], vec![replica("S", "n2", "n1", 1)]));

    assert_eq!((stream(&view, "S").leader(), stream(&view, "S").condition), (None, Condition::Down));
    assert_eq!((lag(&view), view.servers["n1"]), (None, false));
    assert_eq!(
        texts(&view),
        ["the cluster has no meta leader", "server n1 is offline", "stream S: no leader"]
    );
}

#[test]
fn a_follower_speaks_for_a_leader_that_was_not_asked() {
    let mut own = reports(&["n2"], vec![replica("S", "n2", "n1", 1)]);
    own.lists[0].problems.push(inferred::no_leader(problemz::Affected::stream("A", "ELSEWHERE")));

    let view = View::of(Reports { reached: names(&["n1", "n2", "n3"]), is_of_one_server: true, ..own });

    assert_eq!((view.meta_leader.as_deref(), stream(&view, "S").leader()), (Some("n1"), Some("n1")));
    assert_eq!((lag(&view), view.streams.len()), (Some(0), 1));
}

#[test]
fn a_count_that_a_follower_has_omitted_is_unknown() {
    let report = json!({"name": "S", "cluster": {"leader": "n1"}, "consumer_detail": [{"name": "C"}]});
    let own = reports(&["n2"], vec![Stream::reported("A", "n2", decode(report).unwrap())]);

    let view = View::of(Reports { reached: names(&["n1", "n2", "n3"]), ..own });

    assert_eq!((stream(&view, "S").condition, lag(&view)), (Condition::Working, None));
}

#[test]
fn a_server_behind_a_broken_link_is_online_and_its_streams_are_unknown_but_not_down() {
    let mut seen = reports(&["n1", "n2"], vec![replica("S", "n2", "n3", 1)]);
    seen.lists[0].problems.push(inferred::broken_link("n1", "n3"));

    let view = View::of(seen);

    assert_eq!(
        (view.servers["n3"], stream(&view, "S").condition, lag(&view)),
        (true, Condition::AtRisk, None)
    );
    assert_eq!(stream(&view, "S").problems[0].cause, "n3 may lead it behind a broken link");
}

#[test]
fn a_leader_overrules_a_server_that_misses_it() {
    let mut seen = reports(&["n1", "n2", "n3"], vec![replica("S", "n1", "n1", 1), replica("S", "n2", "", 1)]);
    seen.lists[1].problems.push(inferred::no_leader(problemz::Affected::stream("A", "S")));

    let view = View::of(seen);

    assert_eq!(texts(&view), ["stream S: n2 is not in contact with the stream's leader"]);
    assert_eq!((stream(&view, "S").condition, lag(&view)), (Condition::AtRisk, Some(0)));
}

#[test]
fn problems_are_inferred_only_for_a_leader_without_a_list() {
    let mut behind = replica("S", "n1", "n1", 1);
    behind.cluster.replicas[0].current = false;
    let listed = reports(&["n1", "n2", "n3"], vec![behind.clone()]);
    let mut unlisted = reports(&["n1", "n2", "n3"], vec![behind]);
    unlisted.substitutes = std::mem::take(&mut unlisted.lists);

    assert_eq!(View::of(listed).problems, []);
    assert_eq!(texts(&View::of(unlisted)), ["stream S: n2 is catching up"]);
}

#[test]
fn a_server_without_its_cluster_block_leads_nothing_and_blames_no_other() {
    let cause = kinds::CLUSTER_BLOCK_MISSING.of(problemz::Affected::stream("A", "S"), "alone");
    let mut seen = reports(&["n3"], vec![replica("S", "n3", "n3", 1)]);
    seen.lists[0].problems.push(cause.clone());

    let view = View::of(seen);

    assert_eq!((stream(&view, "S").leader(), lag(&view)), (None, None));
    assert_eq!(view.problems, [cause]);
}

#[test]
fn the_sums_of_a_stream_are_unknown_while_a_partition_has_not_reported() {
    let both = vec![replica("S~0", "n1", "n1", 2), replica("S~1", "n2", "n2", 3)];
    let one = vec![both[0].clone(), Stream::unreported("A", "S~1", ["n3".to_owned()])];
    let facts = |servers: &[&str], streams| {
        let view = View::of(reports(servers, streams));
        let whole = stream(&view, "S");
        assert_eq!((view.whole_streams().count(), view.partitions(whole).count()), (1, 2));
        let causes: BTreeSet<String> =
            stream(&view, "S~1").problems.iter().map(|problem| problem.cause.clone()).collect();
        (whole.state.as_ref().map(|state| state.messages), whole.condition, whole.is_current, causes)
    };
    let all = ["n1", "n2", "n3"];

    assert_eq!(facts(&all, both), (Some(5), Condition::Working, true, names(&[])));
    assert_eq!(facts(&all, one.clone()), (None, Condition::Down, false, names(&["no replica responds"])));
    assert_eq!(facts(&all[..2], one), (None, Condition::Down, false, names(&["all replicas are offline"])));
}

#[test]
fn a_report_has_the_fields_that_the_console_of_an_earlier_release_reads() {
    let sent = json!(replica("S", "n1", "n1", 1));

    for field in
        "account name created config state cluster mirror sources extras is_leader consumers".split(' ')
    {
        assert!(sent.get(field).is_some(), "{field}");
    }
}
