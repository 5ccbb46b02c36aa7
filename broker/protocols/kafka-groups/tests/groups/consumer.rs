use crate::requests::*;

fn by_regex(pattern: &str) -> ConsumerGroupHeartbeatRequest {
    full("a", 0, &[]).with_subscribed_topic_names(None).with_subscribed_topic_regex(Some(text(pattern)))
}

#[test]
fn a_partition_moves_only_after_its_owner_confirms_the_revocation() {
    let mut driver = Driver::new();
    let all = assigned(&driver.heartbeat(full("a", 0, &[])));
    assert_eq!(assigned(&driver.heartbeat(full("b", 0, &[]))), []);
    let kept = assigned(&driver.heartbeat(steady("a", 1)));
    driver.reload();
    assert_eq!(driver.heartbeat(confirm("a", 1, &all)).member_epoch, 1);
    assert_eq!(assigned(&driver.heartbeat(steady("b", 2))), []);

    // The second heartbeat is a retry after a lost response.
    assert_eq!(driver.heartbeat(confirm("a", 1, &kept)).member_epoch, 2);
    assert_eq!(driver.heartbeat(full("a", 1, &kept)).member_epoch, 2);

    assert_eq!([assigned(&driver.heartbeat(steady("b", 2))), kept].concat(), all);
    assert_eq!(driver.heartbeat(full("a", 1, &all)).error_code, FencedMemberEpoch.code());
    assert_eq!(driver.state(), (GroupState::Stable, 2));
}

#[test]
fn a_member_that_does_not_revoke_in_time_is_removed() {
    let mut driver = Driver::new();
    for request in [full("a", 0, &[]), full("b", 0, &[]), steady("a", 1)] {
        driver.heartbeat(request);
    }

    driver.advance(REBALANCE_MS);

    assert_eq!(driver.heartbeat(steady("a", 1)).error_code, UnknownMemberId.code());
    assert_eq!(assigned(&driver.heartbeat(steady("b", 2))).len(), 4);
}

#[test]
fn a_static_member_is_replaced_only_after_it_leaves_and_without_a_new_epoch() {
    let mut driver = Driver::new();
    let request = |id, epoch| full(id, epoch, &[]).with_instance_id(Some(text("i")));
    driver.heartbeat(request("a", 0));
    assert_eq!(driver.heartbeat(request("b", 0)).error_code, UnreleasedInstanceId.code());

    assert_eq!(driver.heartbeat(request("a", -2)).member_epoch, -2);
    driver.reload();
    let replaced = driver.heartbeat(request("b", 0));

    assert_eq!((replaced.member_epoch, assigned(&replaced).len()), (1, 4));
    assert_eq!(driver.heartbeat(request("a", 1)).error_code, FencedInstanceId.code());
}

#[test]
fn a_regex_follows_the_readable_topics_whose_whole_name_matches() {
    let mut driver = Driver::new();
    driver.account.denied = Some("u9");
    let mut last = driver.heartbeat(by_regex(r"u\d"));

    for (name, id, partitions, expected) in [
        ("u9", 9, 1, vec![]),
        ("u10", 10, 1, vec![]),
        ("u1", 2, 1, vec![(2, 0)]),
        ("u1", 2, 2, vec![(2, 0), (2, 1)]),
        ("u1", 3, 1, vec![(3, 0)]),
        ("u1", 3, 0, vec![]),
    ] {
        driver.account.set_topic(name, id, partitions);
        for _ in 0..2 {
            last = driver
                .heartbeat(confirm("a", last.member_epoch, &assigned(&last)).with_rebalance_timeout_ms(1000));
        }
        assert_eq!(assigned(&last), expected);
    }
}

#[test]
fn a_refused_heartbeat_creates_nothing() {
    let mut driver = Driver::new();
    driver.account.denied = Some("secret");
    driver.account.set_topic("huge", 2, PARTITIONS_MAX as i32 + 1);
    let joining = || full("a", 0, &[]);
    let long_names = (0..40_000).map(|at| text(&format!("{at:0249}"))).collect();

    for (request, error) in [
        (steady("a", 0), InvalidRequest),
        (steady("a", -2), InvalidRequest),
        (full("", 0, &[]), InvalidRequest),
        (full("a", 0, &[(1, 0)]), InvalidRequest),
        (steady("a", 1), UnknownMemberId),
        (joining().with_server_assignor(Some(text("other"))), UnsupportedAssignor),
        (joining().with_group_id(text("secret")), GroupAuthorizationFailed),
        (joining().with_subscribed_topic_names(Some(vec![text("secret")])), TopicAuthorizationFailed),
        (joining().with_subscribed_topic_names(Some(long_names)), GroupMaxSizeReached),
        (by_regex("huge"), GroupMaxSizeReached),
        (by_regex("a)|(b"), InvalidRegularExpression),
        (by_regex("(a{999}){999}"), InvalidRegularExpression),
        (by_regex(&"a".repeat(REGEX_BYTES_MAX + 1)), InvalidRegularExpression),
    ] {
        assert_eq!(driver.heartbeat(request).error_code, error.code());
        assert_eq!((driver.coordinator.summaries().len(), driver.writes), (0, 0));
    }
}

#[test]
fn a_group_that_changes_protocol_while_empty_keeps_its_offsets() {
    let mut driver = Driver::new();
    driver.version = 0;
    driver.commit(commit([0], 7));
    driver.form([join("")]);

    driver.advance(SESSION_MS);
    let id = driver.heartbeat(full("", 0, &[])).member_id.unwrap();
    driver.heartbeat(steady(&id, -1));
    driver.form([join("")]);
    driver.reload();
    assert_eq!(driver.fetch(0), Ok(7));
}
