use crate::requests::*;

/// Stores a value of each kind.
fn populated() -> Driver {
    let mut driver = Driver::new();
    driver.commit(commit([1], 7));
    driver.account.end_epoch_at(7);
    driver.join_all([static_join("i").with_group_id(text("classic"))]);
    let b = full("b", 0, &[])
        .with_subscribed_topic_regex(Some(text("t.*")))
        .with_instance_id(Some(text("i")))
        .with_rack_id(Some(text("r")))
        .with_server_assignor(Some(text("range")));
    for request in [full("a", 0, &[]), b, steady("a", 1)] {
        driver.heartbeat(request);
    }
    driver
}

#[test]
fn names_are_escaped_or_hashed_in_subjects() {
    assert_eq!(group_subject("a.b_-~ *"), "$KAFKA.group.a%2Eb_-%7E%20%2A");
    assert_eq!(
        group_subject(""),
        "$KAFKA.group.~e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
    );
    assert_eq!([64, 65].map(|bytes| group_subject(&"a".repeat(bytes)).contains('~')), [false, true]);
}

#[test]
fn the_stored_format_is_pinned() {
    let lines: Vec<_> =
        populated().store.iter().map(|(subject, value)| format!("{subject} {value:x}\n")).collect();
    let stored = lines.concat();

    assert!(stored == include_str!("stored.txt"), "the values are now:\n{stored}");
}

#[test]
fn a_corrupt_value_is_refused_or_gives_a_group_that_recovers() {
    for (subject, value) in populated().store {
        assert!(Coordinator::<()>::new(0).load(&format!("{subject}0"), &value).is_err());
        for bit in 0..8 * value.len() {
            let mut corrupt = value.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            let mut driver = Driver::new();
            if driver.coordinator.load(&subject, &corrupt).is_err() {
                assert_eq!(driver.coordinator.summaries(), []);
                continue;
            }

            driver.coordinator.start(driver.now_ms);
            driver.heartbeat(full("a", 1, &[]));
            driver.heartbeat(full("c", 0, &[]));
            driver.send(Request::JoinGroup(static_join("i").with_group_id(text("classic"))));
            driver.advance(i32::MAX.into());
            driver.advance(i32::MAX.into());

            assert!(driver.coordinator.summaries().iter().all(|group| group.members == 0));
        }
    }
}
