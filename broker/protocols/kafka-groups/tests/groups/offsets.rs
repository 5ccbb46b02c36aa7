use crate::requests::*;

fn with_offset() -> Driver {
    let mut driver = Driver::new();
    assert_eq!(driver.commit(commit([0], 7)), 0);
    driver.reload();
    driver
}

#[test]
fn offsets_and_denials_are_served_in_every_version() {
    for version in 1..=9 {
        let mut driver = with_offset();
        driver.version = version;

        assert_eq!((driver.fetch(0), driver.fetch(1)), (Ok(7), Ok(-1)));
        assert_eq!(driver.commit(commit([0, 4], 8)), UnknownTopicOrPartition.code());
        assert_eq!(driver.fetch(0), Ok(8));
        for (name, error) in [("t", TopicAuthorizationFailed), ("g", GroupAuthorizationFailed)] {
            driver.account.denied = Some(name);
            assert_eq!((driver.commit(commit([0], 9)), driver.fetch(0)), (error.code(), Err(error.code())));
        }
    }
}

#[test]
fn fetching_all_offsets_returns_metadata_and_omits_denied_topics() {
    let mut driver = with_offset();
    driver.version = 7;
    let all = OffsetFetchRequest::default().with_group_id(text("g")).with_topics(None);

    let fetched = call!(driver, OffsetFetch, all.clone()).topics[0].partitions.remove(0);
    driver.account.denied = Some("t");

    assert_eq!((fetched.committed_leader_epoch, fetched.metadata), (3, Some(text("m"))));
    assert_eq!(call!(driver, OffsetFetch, all).topics, []);
}

#[test]
fn only_current_members_commit_to_a_group_with_members() {
    let (mut classic, mut consumer) = (Driver::new(), Driver::new());
    let [member] = classic.form([join("")]);
    consumer.heartbeat(full(&member.member_id, 0, &[]));
    let at = |epoch| {
        commit([0], 1).with_member_id(member.member_id.clone()).with_generation_id_or_member_epoch(epoch)
    };

    for (mut driver, stale) in [(classic, IllegalGeneration), (consumer, StaleMemberEpoch)] {
        let codes = [commit([0], 1), at(2), at(1)].map(|request| driver.commit(request));
        assert_eq!(codes, [UnknownMemberId.code(), stale.code(), 0]);
    }
}

#[test]
fn an_offset_is_capped_at_the_end_of_its_history() {
    let mut driver = with_offset();
    driver.commit(commit([1], 2));

    driver.account.end_epoch_at(5);
    driver.commit(commit([2], 9));
    driver.reload();

    assert_eq!([0, 1, 2].map(|partition| driver.fetch(partition)), [Ok(5), Ok(2), Ok(9)]);
}

#[test]
fn an_offset_goes_back_to_the_lowest_of_the_forks_that_the_partition_has_never_seen() {
    let mut driver = Driver::new();
    driver.account.end_epoch_at(3);
    driver.account.end_epoch_at(7);
    let mut request = commit([0], 9);
    request.topics[0].partitions[0].committed_leader_epoch = -1;
    driver.commit(request);

    driver.account.lineage.promotions.clear();
    driver.account.end_epoch_at(8);
    driver.reload();

    assert_eq!(driver.fetch(0), Ok(3));
}

#[test]
fn an_offset_of_the_third_release_names_its_history_by_the_last_fork() {
    let mut driver = Driver::new();
    driver.account.end_epoch_at(5);
    // Offset 9 of the topic with id 1, and the fork with leader epoch 1, nonce 2 and start offset 5.
    let offset =
        [b"\x08\x09\x22\x10", &1_u128.to_be_bytes()[..], b"\x3a\x06\x08\x01\x10\x02\x18\x05"].concat();
    let record = [b"\x0a\x01g\x12\x01t\x22\x1c", &offset[..]].concat();
    driver.store.insert("$KAFKA.offset.g.t.0".to_owned(), record.into());
    driver.reload();
    assert_eq!(driver.fetch(0), Ok(9));

    driver.account.end_epoch_at(7);

    assert_eq!(driver.fetch(0), Ok(7));
}

#[test]
fn a_leader_epoch_ends_at_the_lowest_later_fork() {
    let mut account = Driver::new().account;
    for offset in [5, 9, 7] {
        account.end_epoch_at(offset);
    }

    let ends = [-1, 0, 1, 2, 3, 4].map(|epoch| end_of_epoch(&account.lineage, epoch));

    assert_eq!(ends, [None, Some(5), Some(7), Some(7), None, None]);
}

#[test]
fn a_commit_after_a_promotion_is_capped_if_it_names_an_earlier_epoch() {
    let mut driver = Driver::new();
    driver.account.end_epoch_at(5);

    for (read_in, expected) in [(0, 5), (1, 9), (-1, 9)] {
        let mut request = commit([0], 9);
        request.topics[0].partitions[0].committed_leader_epoch = read_in;
        assert_eq!(driver.commit(request), 0);
        driver.reload();
        assert_eq!(driver.fetch(0), Ok(expected));
    }
}

#[test]
fn a_commit_for_a_partition_without_a_leader_is_not_capped_at_an_old_promotion() {
    let mut driver = Driver::new();
    driver.account.end_epoch_at(5);

    // The second commit names no epoch, and keeps that of the first.
    for (read_in, offset) in [(1, 8), (-1, 9)] {
        let mut request = commit([0], offset);
        request.topics[0].partitions[0].committed_leader_epoch = read_in;
        driver.account.set_unreachable(true);
        assert_eq!(driver.commit(request), 0);
        driver.account.set_unreachable(false);
        assert_eq!(driver.fetch(0), Ok(offset));
    }
}

#[test]
fn no_offset_is_served_while_the_epochs_of_its_topic_are_unknown() {
    let mut driver = with_offset();
    driver.version = 7;
    let all = OffsetFetchRequest::default().with_group_id(text("g")).with_topics(None);

    driver.account.set_unreachable(true);

    assert_eq!(driver.fetch(0), Err(CoordinatorLoadInProgress.code()));
    assert_eq!(call!(driver, OffsetFetch, all).error_code, CoordinatorLoadInProgress.code());
}

#[test]
fn members_get_the_offset_of_an_offline_partition_and_are_removed_if_it_returns_with_another_history() {
    let mut driver = with_offset();
    driver.account.is_offline = true;
    driver.account.set_unreachable(true);
    assert_eq!((driver.fetch(0), driver.fetch(1)), (Ok(7), Ok(-1)));

    driver.heartbeat(full("a", 0, &[]));
    assert_eq!(driver.fetch(0), Ok(7));

    driver.account.end_epoch_at(5);
    driver.account.set_unreachable(false);
    assert_eq!((driver.fetch(0), driver.state().1), (Ok(5), 0));
}

#[test]
fn an_offset_from_an_earlier_history_or_stream_of_an_offline_partition_is_withheld_and_named() {
    for is_recreated in [false, true] {
        let mut driver = with_offset();
        if is_recreated {
            driver.account.create_partitions_at(i64::MAX);
        } else {
            driver.account.end_epoch_at(5);
        }
        driver.heartbeat(full("a", 0, &[]));

        driver.account.is_offline = true;
        driver.account.set_unreachable(true);
        driver.reload();

        assert_eq!(driver.fetch(0), Err(CoordinatorLoadInProgress.code()));
        driver.version = 7;
        let all = OffsetFetchRequest::default().with_group_id(text("g")).with_topics(None);
        assert_eq!(
            call!(driver, OffsetFetch, all).topics[0].partitions[0].error_code,
            UnstableOffsetCommit.code()
        );
    }
}

#[test]
fn an_offset_outlives_a_missing_topic_but_is_not_served_for_a_new_one() {
    let mut driver = with_offset();

    for (id, partitions, expected) in [(1, 0, 7), (1, 4, 7), (2, 4, -1)] {
        driver.account.set_topic("t", id, partitions);
        driver.advance(PRUNE_INTERVAL_MS);
        assert_eq!(driver.fetch(0), Ok(expected));
    }
}

#[test]
fn offsets_expire_seven_days_after_the_last_member_and_their_commit() {
    let mut driver = with_offset();
    driver.form([join("")]);
    driver.advance(2 * OFFSET_RETENTION_MS);
    driver.advance(OFFSET_RETENTION_MS - 1);
    driver.reload();
    assert_eq!(driver.fetch(0), Ok(7));

    driver.commit(commit([1], 8));
    driver.advance(PRUNE_INTERVAL_MS);
    assert_eq!((driver.fetch(0), driver.fetch(1)), (Ok(-1), Ok(8)));

    driver.advance(OFFSET_RETENTION_MS);
    assert_eq!((driver.store.len(), driver.coordinator.summaries().len()), (0, 0));
}

#[test]
fn an_offset_can_be_deleted_once_no_member_subscribes_to_its_topic() {
    let topic = offset_delete_request::OffsetDeleteRequestTopic::default()
        .with_name(text("t"))
        .with_partitions(vec![Default::default()]);
    let request = OffsetDeleteRequest::default().with_group_id(text("g")).with_topics(vec![topic]);
    let (mut classic, mut consumer) = (with_offset(), with_offset());
    classic.form([join("")]);
    consumer.heartbeat(full("a", 0, &[]));

    for mut driver in [classic, consumer] {
        for (code, offset) in [(GroupSubscribedToTopic.code(), 7), (0, -1)] {
            assert_eq!(call!(driver, OffsetDelete, request.clone()).topics[0].partitions[0].error_code, code);
            driver.reload();
            assert_eq!(driver.fetch(0), Ok(offset));
            driver.advance(CONSUMER_SESSION_TIMEOUT_MS);
        }
    }
}

#[test]
fn at_the_group_limit_only_existing_groups_are_served() {
    let mut driver = with_offset();
    for group in 1..GROUPS_MAX {
        assert_eq!(driver.commit(commit([0], 1).with_group_id(text(&group.to_string()))), 0);
    }

    assert_eq!(driver.commit(commit([0], 1).with_group_id(text("new"))), InvalidCommitOffsetSize.code());
    assert_eq!(
        call!(driver, JoinGroup, join("").with_group_id(text("new"))).error_code,
        GroupMaxSizeReached.code()
    );
    assert_eq!(driver.commit(commit([1], 1)), 0);
}

#[test]
fn at_the_memory_limit_existing_offsets_advance_and_expiry_frees_capacity() {
    let mut driver = Driver::new();
    driver.account.set_topic("t", 1, PARTITIONS_MAX as i32);
    let mut fill = |partition, bytes| {
        let mut request = commit([partition], 1);
        request.topics[0].partitions[0].committed_metadata = Some("m".repeat(bytes).into());
        driver.store.clear();
        driver.commit(request)
    };
    assert_eq!(fill(0, OFFSET_METADATA_BYTES_MAX + 1), OffsetMetadataTooLarge.code());

    let mut partitions = 0..(ADMISSION_BYTES_MAX / OFFSET_METADATA_BYTES_MAX) as i32;
    assert!(partitions.any(|at| fill(at, OFFSET_METADATA_BYTES_MAX) == InvalidCommitOffsetSize.code()));
    assert_eq!(fill(0, OFFSET_METADATA_BYTES_MAX), 0);
    assert_eq!(call!(driver, JoinGroup, join("")).error_code, GroupMaxSizeReached.code());

    driver.advance(OFFSET_RETENTION_MS);
    assert_eq!(driver.commit(commit(0..100, 1)), 0);
}
