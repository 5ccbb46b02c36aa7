use super::*;

const OWN: NodeId = NodeId(1);
const LEADER: NodeId = NodeId(2);
const OTHER: NodeId = NodeId(3);
const TERM: u64 = 5;
/// Three group heartbeats of the default configuration.
const SILENCE_MAX: u64 = 30_000;

fn led_by(leader: NodeId, raft_term: u64) -> Leadership {
    Leadership { leader: Some(leader), raft_term, ..Leadership::default() }
}

fn candidate(node_id: NodeId, term: u64) -> LeaderId {
    LeaderId { term, node_id }
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(candidate(LEADER, term), index)
}

/// A follower of `LEADER` in `TERM`, which last sent a request at 100.
fn follower() -> (Election, Leadership, Config) {
    let (mut election, config) = (Election::new(OWN, None), Config::default());
    election.on_new_leader(100);
    election.on_leader_request(TERM, 100, &config);
    (election, led_by(LEADER, TERM), config)
}

#[test]
fn a_leader_is_lost_when_its_node_is_down_or_it_misses_three_heartbeats() {
    let (election, seen, config) = follower();
    let loss = |is_down, now| election.leader_loss(&seen, is_down, now, &config);

    assert_eq!(loss(false, 100 + SILENCE_MAX), None);
    assert_eq!(loss(false, 101 + SILENCE_MAX), Some(LeaderLoss::Known(LEADER)));
    assert_eq!(loss(true, 100), Some(LeaderLoss::Known(LEADER)));
}

#[test]
fn a_reopened_replica_has_no_contact_with_its_stored_leader() {
    let (election, config) = (Election::new(OWN, None), Config::default());
    let loss = |seen, is_down| election.leader_loss(&seen, is_down, 1, &config);

    assert!(!election.has_leader_contact(1, &config));
    assert_eq!(loss(led_by(LEADER, TERM), false), Some(LeaderLoss::NoContact(LEADER)));
    assert_eq!(loss(led_by(LEADER, TERM), true), Some(LeaderLoss::Known(LEADER)));
    assert_eq!(loss(led_by(OWN, TERM), false), Some(LeaderLoss::Unknown));
    assert_eq!(loss(Leadership::default(), false), Some(LeaderLoss::Unknown));
}

#[test]
fn only_the_known_leader_can_be_lost_and_only_for_its_term() {
    let (mut election, seen, config) = follower();

    assert!(!election.on_not_leading(OTHER, &seen));
    assert!(!election.on_not_leading(OWN, &led_by(OWN, TERM)));
    assert!(election.is_settled(&seen));

    assert!(election.on_not_leading(LEADER, &seen));
    assert!(!election.is_settled(&seen));
    assert_eq!(election.leader_loss(&seen, false, 100, &config), Some(LeaderLoss::Known(LEADER)));
    assert_eq!(election.leader_loss(&led_by(LEADER, TERM + 1), false, 100, &config), None);
}

#[test]
fn a_restart_ends_only_a_leadership_of_the_old_process() {
    let (mut election, seen, _) = follower();

    assert!(!election.on_restart(LEADER, 99, &seen));
    assert!(!election.on_restart(OTHER, 100, &seen));
    assert!(!election.is_leader_lost(TERM));

    assert!(election.on_restart(LEADER, 100, &seen));
    assert!(election.is_leader_lost(TERM));
}

#[test]
fn a_leader_that_requests_votes_is_lost_until_it_appends_in_its_term() {
    let (mut election, seen, config) = follower();
    assert!(!election.on_vote_request(&candidate(LEADER, TERM), &seen));
    assert!(!election.on_vote_request(&candidate(OTHER, TERM + 1), &seen));

    assert!(election.on_vote_request(&candidate(LEADER, TERM + 1), &seen));
    assert!(!election.on_vote_request(&candidate(OTHER, TERM + 1), &seen));
    election.on_leader_request(TERM - 1, 200, &config);
    assert!(election.is_leader_lost(TERM));

    election.on_leader_request(TERM, 200, &config);
    assert!(!election.is_leader_lost(TERM));
}

#[test]
fn a_late_append_does_not_restore_a_leader_that_is_certainly_lost() {
    let (mut election, seen, config) = follower();
    election.on_vote_request(&candidate(LEADER, TERM + 1), &seen);
    election.on_not_leading(LEADER, &seen);

    election.on_leader_request(TERM, 200, &config);

    assert!(election.is_leader_lost(TERM));
}

#[test]
fn a_leader_that_goes_on_appending_is_lost_only_while_it_reports_that() {
    let (mut election, seen, config) = follower();
    for now in (200..10_000).step_by(100) {
        election.on_not_leading(LEADER, &seen);
        election.on_leader_request(TERM, now, &config);
        assert!(election.is_leader_lost(TERM));
    }

    let doubted_until = 9900 + u64::try_from(config.quorum_lost_after.as_millis()).expect("it is short");
    election.on_leader_request(TERM, doubted_until, &config);
    assert!(election.is_leader_lost(TERM));
    election.on_leader_request(TERM, doubted_until + 1, &config);

    assert!(election.is_settled(&seen));
}

#[test]
fn a_replica_must_catch_up_again_after_a_long_silence() {
    let (mut election, _, config) = follower();
    assert!(!election.is_current(u64::MAX));

    election.on_leader_position(10);
    assert!(!election.on_leader_request(TERM, 100 + SILENCE_MAX, &config).needs_position);
    assert_eq!((election.is_current(9), election.is_current(10)), (false, true));

    assert!(election.on_leader_request(TERM, 101 + 2 * SILENCE_MAX, &config).needs_position);
    assert!(!election.is_current(10));
}

#[test]
fn a_candidate_has_half_the_shortest_election_timeout_to_announce_itself() {
    let (mut election, _, config) = follower();
    assert_eq!(election.candidate_in_grace(0, &config), None);

    election.on_vote_granted(OTHER, 1000);

    assert_eq!(election.candidate_in_grace(1299, &config), Some(OTHER));
    assert_eq!(election.candidate_in_grace(1300, &config), None);
}

#[test]
fn a_vote_floor_excludes_shorter_logs_until_the_own_log_reaches_it() {
    let (mut election, seen, config) = follower();
    assert!(election.may_vote_for(None));

    election.on_joined(log_id(TERM, 10));
    assert_eq!(election.vote_floor(), Some(log_id(TERM, 10)));
    assert!(election.on_leader_request(TERM, 200, &config).has_vote_floor && !election.is_settled(&seen));
    for last in [None, Some(log_id(TERM, 9)), Some(log_id(TERM - 1, 11))] {
        assert!(!election.may_vote_for(last.as_ref()) && !election.on_log_end(last), "{last:?}");
    }
    assert!(election.may_vote_for(Some(&log_id(TERM, 10))));

    assert!(election.on_log_end(Some(log_id(TERM, 10))));
    assert!(!election.on_log_end(Some(log_id(TERM, 11))), "the removal is stored once");
    assert!(election.may_vote_for(None) && election.is_settled(&seen));
}

#[test]
fn a_diverged_replica_is_queued_once_and_votes_for_nobody() {
    let (mut election, seen, _) = follower();
    let later = Vote::new_committed(TERM + 1, OTHER);

    assert!(election.on_diverged(Vote::new_committed(TERM, LEADER)));
    assert!(!election.on_diverged(later));

    assert_eq!(election.diverged_from(), Some(later));
    assert!(!election.may_vote_for(Some(&log_id(TERM + 1, 100))) && !election.is_settled(&seen));
}

#[test]
fn a_loss_of_quorum_dates_from_its_first_detection() {
    let (mut election, first) = (Election::new(OWN, None), Instant::now());
    let later = first + Duration::from_secs(1);

    assert!(election.on_quorum_checked(true, first));
    assert!(!election.on_quorum_checked(true, later));
    assert_eq!(election.quorum_lost_since(), Some(first));

    assert!(!election.on_quorum_checked(false, later));
    assert_eq!(election.quorum_lost_since(), None);
}

#[test]
fn a_leader_abandons_one_term_without_resigning() {
    let (mut election, seen) = (Election::new(OWN, None), led_by(OWN, TERM));

    election.abandon(&seen);

    assert!(election.has_abandoned(&seen) && !election.has_resigned(TERM) && !election.is_settled(&seen));
    assert!(!election.has_abandoned(&led_by(OWN, TERM + 1)));
    assert!(!election.has_abandoned(&led_by(OTHER, TERM)));
}

#[test]
fn a_leader_resigns_only_from_the_current_term() {
    let (mut election, seen) = (Election::new(OWN, None), led_by(OWN, TERM));

    assert!(!election.resign(TERM - 1, &seen));
    assert!(!election.has_abandoned(&seen) && !election.has_resigned(TERM - 1));

    assert!(election.resign(TERM, &seen));
    assert!(election.has_abandoned(&seen) && election.has_resigned(TERM));
}
