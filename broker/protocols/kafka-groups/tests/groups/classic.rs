use crate::requests::*;

#[test]
fn members_join_sync_survive_a_move_and_leave_in_every_version() {
    for version in 0..=9 {
        let mut driver = Driver::new();
        driver.version = version;
        let [a, b] = driver.join_all([join(""), join("")]);
        assert_eq!((a.generation_id, a.members.len(), b.members.len()), (1, 2, 0));
        let waiting = driver.send(Request::SyncGroup(sync(&b)));
        assert_eq!(call!(driver, SyncGroup, sync(&a)).assignment.len(), 2);
        assert_eq!(reply!(driver, SyncGroup, waiting).assignment.len(), 2);

        let writes = driver.writes;
        driver.now_ms += 10 * SESSION_MS;
        driver.reload();
        driver.advance(SESSION_MS - 1);
        assert_eq!((call!(driver, Heartbeat, heartbeat(&a)).error_code, driver.writes), (0, writes));

        assert_eq!(call!(driver, LeaveGroup, leave(&b.member_id)).error_code, 0);
        assert_eq!(call!(driver, Heartbeat, heartbeat(&a)).error_code, RebalanceInProgress.code());
        assert_eq!(call!(driver, JoinGroup, join(&a.member_id)).generation_id, 2);
        assert_eq!(call!(driver, Heartbeat, heartbeat(&a)).error_code, IllegalGeneration.code());
    }
}

#[test]
fn a_restarted_static_leader_keeps_its_assignment_and_fences_its_old_id() {
    for version in 5..=9 {
        let mut driver = Driver::new();
        driver.version = version;
        let [old] = driver.form([static_join("i")]);

        let new = call!(driver, JoinGroup, static_join("i"));
        driver.reload();

        assert_eq!((new.skip_assignment, new.leader == new.member_id), (version == 9, version == 9));
        assert_eq!((new.generation_id, call!(driver, SyncGroup, sync(&new)).assignment.len()), (1, 4));
        let stale = heartbeat(&old).with_group_instance_id(Some(text("i")));
        assert_eq!(call!(driver, Heartbeat, stale).error_code, FencedInstanceId.code());
        let mut removal = leave("");
        removal.members[0].group_instance_id = Some(text("i"));
        assert_eq!(call!(driver, LeaveGroup, removal).members[0].error_code, 0);
        assert_eq!(driver.state(), (GroupState::Empty, 0));
    }
}

#[test]
fn the_rebalance_timeout_removes_only_dynamic_members_that_did_not_join() {
    let mut driver = Driver::new();
    let slow = |request: JoinGroupRequest| request.with_session_timeout_ms(60_000);
    let [a, b, _] = driver.form([join(""), slow(join("")), slow(static_join("i"))]);
    let [first, retry] = [(); 2].map(|()| driver.send(Request::JoinGroup(join(&a.member_id))));

    driver.advance(REBALANCE_MS);

    assert_eq!(reply!(driver, JoinGroup, first).error_code, RebalanceInProgress.code());
    assert_eq!(reply!(driver, JoinGroup, retry).members.len(), 2);
    assert_eq!(call!(driver, Heartbeat, heartbeat(&b)).error_code, UnknownMemberId.code());
}

#[test]
fn a_leader_that_never_syncs_is_removed() {
    let mut driver = Driver::new();
    let [_, b] = driver.join_all([join("").with_session_timeout_ms(60_000), join("")]);
    let waiting = driver.send(Request::SyncGroup(sync(&b)));

    driver.advance(REBALANCE_MS);

    assert_eq!(reply!(driver, SyncGroup, waiting).error_code, RebalanceInProgress.code());
    assert_eq!(call!(driver, JoinGroup, join(&b.member_id)).leader, b.member_id);
}

#[test]
fn the_shared_protocol_with_most_votes_is_chosen() {
    let offers = ["xba", "xab", "ab"].map(|names| {
        let protocol = |name: char| join("").protocols.remove(0).with_name(name.to_string().into());
        join("").with_protocols(names.chars().map(protocol).collect())
    });

    assert_eq!(Driver::new().join_all(offers)[0].protocol_name, Some(text("a")));
}

#[test]
fn a_refused_join_leaves_the_group_stable() {
    let mut driver = Driver::new();
    let mut large = join("");
    large.protocols[0].metadata = vec![0; CLASSIC_BYTES_MAX / 2].into();
    driver.form([large.clone()]);

    for (request, error) in [
        (large, GroupMaxSizeReached),
        (join("unknown"), UnknownMemberId),
        (join("").with_group_id(text("")), InvalidGroupId),
        (join("").with_group_id(text(&"g".repeat(NAME_BYTES_MAX + 1))), InvalidGroupId),
        (static_join(&"i".repeat(NAME_BYTES_MAX + 1)), InvalidRequest),
        (join("").with_session_timeout_ms(999), InvalidSessionTimeout),
        (join("").with_protocol_type(text("connect")), InconsistentGroupProtocol),
        (join("").with_protocols(Vec::new()), InconsistentGroupProtocol),
    ] {
        assert_eq!(call!(driver, JoinGroup, request).error_code, error.code());
        assert_eq!(driver.state(), (GroupState::Stable, 1));
    }
}

#[test]
fn an_assignment_that_cannot_be_stored_is_refused() {
    let mut driver = Driver::new();
    let mut request = sync(&driver.join_all([join("")])[0]);
    request.assignments[0].assignment = vec![0; CLASSIC_BYTES_MAX].into();

    assert_eq!(call!(driver, SyncGroup, request).error_code, GroupMaxSizeReached.code());
    assert_eq!(driver.state(), (GroupState::PreparingRebalance, 1));
}

#[test]
fn issued_member_ids_are_limited_and_expire() {
    let mut driver = Driver::new();
    for _ in 0..MEMBERS_MAX {
        assert_eq!(call!(driver, JoinGroup, join("")).error_code, MemberIdRequired.code());
    }
    assert_eq!(call!(driver, JoinGroup, join("")).error_code, GroupMaxSizeReached.code());

    driver.advance(SESSION_MS);

    assert_eq!((driver.coordinator.summaries().len(), driver.writes), (0, 0));
}

#[test]
fn the_most_members_on_400_topics_form_a_group_that_survives_a_move() {
    let mut driver = Driver::new();
    driver.version = 3;
    let topics: Vec<_> = (0..400).map(|at| format!("prod.inventory.public.table_name_{at:05}")).collect();
    let mut request = join("");
    request.protocols[0].metadata = subscription(&topics, &[]);
    request.protocols.push(request.protocols[0].clone().with_name(text("sticky")));
    // The first joins are committed together, as a driver with that many waiting requests would do.
    let tokens: Vec<_> =
        (0..MEMBERS_MAX).map(|_| driver.queue(Request::JoinGroup(request.clone()))).collect();
    driver.advance(INITIAL_REBALANCE_DELAY_MS);

    let leader = reply!(driver, JoinGroup, tokens[0]);
    assert_eq!(call!(driver, SyncGroup, sync(&leader)).error_code, 0);
    driver.reload();

    assert_eq!(driver.state(), (GroupState::Stable, MEMBERS_MAX));
    assert_eq!(driver.coordinator.summaries()[0].subscribed.len(), 400);

    let describe = DescribeGroupsRequest::default().with_groups(vec![text("g")]);
    let tokens = [(); 3].map(|()| driver.queue(Request::DescribeGroups(describe.clone())));
    driver.advance(0);
    assert_eq!(reply!(driver, DescribeGroups, tokens[0]).groups[0].members.len(), MEMBERS_MAX);
    assert_eq!(
        reply!(driver, DescribeGroups, tokens[2]).groups[0].error_code,
        CoordinatorLoadInProgress.code()
    );
    assert_eq!(call!(driver, DescribeGroups, describe).groups[0].error_code, 0);
}
