use crate::requests::*;

/// Has the classic group `g`, the consumer group `h`, and the groups `plain` and `secret` with only offsets.
fn populated(version: i16) -> (Driver, Vec<GroupId>) {
    let mut driver = Driver::new();
    driver.form([static_join("i")]);
    driver.heartbeat(full("a", 0, &[]).with_group_id(text("h")).with_server_assignor(Some(text("range"))));
    for id in ["plain", "secret"] {
        driver.commit(commit([0], 1).with_group_id(text(id)));
    }
    driver.account.denied = Some("secret");
    driver.version = version;
    (driver, ["g", "h", "plain", "secret", "missing", "g"].map(text).into())
}

#[test]
fn classic_groups_are_described_in_every_version() {
    for version in 0..=5 {
        let (mut driver, ids) = populated(version);
        let request =
            DescribeGroupsRequest::default().with_groups(ids).with_include_authorized_operations(true);

        let groups = call!(driver, DescribeGroups, request).groups;

        let states: Vec<_> = groups.iter().map(|group| group.group_state.as_str()).collect();
        assert_eq!(states, ["Stable", "Dead", "Empty", "", "Dead"]);
        assert_eq!(*groups[0].members[0].member_assignment, [0, 1, 2, 3]);
        assert_eq!(groups[3].error_code, GroupAuthorizationFailed.code());
    }
}

#[test]
fn consumer_groups_are_described_in_every_version() {
    for version in 0..=1 {
        let (mut driver, ids) = populated(version);
        let request = ConsumerGroupDescribeRequest::default().with_group_ids(ids);

        let groups = call!(driver, ConsumerGroupDescribe, request.clone()).groups;

        assert_eq!(groups[0].error_code, GroupIdNotFound.code());
        assert_eq!((&*groups[1].group_state, &*groups[1].assignor_name), ("Stable", "range"));
        assert_eq!(groups[1].members[0].assignment.topic_partitions[0].partitions, [0, 1, 2, 3]);
        driver.account.denied = Some("t");
        assert_eq!(
            call!(driver, ConsumerGroupDescribe, request).groups[1].error_code,
            TopicAuthorizationFailed.code()
        );
    }
}

#[test]
fn lists_are_filtered_by_permission_state_and_type() {
    let all = ListGroupsRequest::default;
    let filtered = [
        (4, all().with_states_filter(vec![text("STABLE")]), vec!["g", "h"]),
        (5, all().with_types_filter(vec![text("Classic")]), vec!["g", "plain"]),
    ];
    for (version, request, expected) in
        (0..=5).map(|version| (version, all(), vec!["g", "h", "plain"])).chain(filtered)
    {
        let (mut driver, _) = populated(version);

        let groups = call!(driver, ListGroups, request).groups;

        assert_eq!(groups.iter().map(|group| group.group_id.as_str()).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn only_empty_groups_are_deleted() {
    for version in 0..=2 {
        let (mut driver, ids) = populated(version);
        let request = DeleteGroupsRequest::default().with_groups_names(ids);

        let results = call!(driver, DeleteGroups, request.clone()).results;
        driver.advance(CONSUMER_SESSION_TIMEOUT_MS);
        call!(driver, DeleteGroups, request);

        let codes: Vec<_> = results.iter().map(|result| result.error_code).collect();
        let in_use = NonEmptyGroup.code();
        assert_eq!(codes, [in_use, in_use, 0, GroupAuthorizationFailed.code(), GroupIdNotFound.code()]);
        assert_eq!(Vec::from_iter(driver.store.keys()), ["$KAFKA.offset.secret.t.0"]);
    }
}
