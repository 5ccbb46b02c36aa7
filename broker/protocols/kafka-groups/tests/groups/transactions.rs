use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use levee_protocol::transaction::{TransactionId, Verdict};

use crate::requests::*;

/// A producer id and an epoch.
type Producer = (i64, i16);

const TIMEOUT_MS: i32 = 60_000;
/// The version of EndTxn in each of Kafka's protocols.
const OLD: i16 = 4;
const NEW: i16 = 5;

fn init_request(name: &str, own: Option<Producer>) -> InitProducerIdRequest {
    let (id, epoch) = own.unwrap_or((-1, -1));
    InitProducerIdRequest::default()
        .with_transactional_id(Some(text(name)))
        .with_transaction_timeout_ms(TIMEOUT_MS)
        .with_producer_id(id.into())
        .with_producer_epoch(epoch)
}

fn end_request((id, epoch): Producer, verdict: Verdict) -> Request {
    let request = EndTxnRequest::default().with_transactional_id(text("x")).with_producer_id(id.into());
    Request::EndTxn(request.with_producer_epoch(epoch).with_committed(verdict == Verdict::Commit))
}

fn offset_request((id, epoch): Producer, offset: i64) -> TxnOffsetCommitRequest {
    let partition = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
    let partitions = (0..2).map(|index| partition.clone().with_partition_index(index)).collect();
    TxnOffsetCommitRequest::default()
        .with_transactional_id(text("x"))
        .with_group_id(text("g"))
        .with_producer_id(id.into())
        .with_producer_epoch(epoch)
        .with_topics(vec![
            TxnOffsetCommitRequestTopic::default().with_name(text("t")).with_partitions(partitions),
        ])
}

fn outcome<T>(code: i16, value: T) -> Result<T, kafka_protocol::ResponseError> {
    kafka_protocol::ResponseError::try_from_code(code).map_or(Ok(value), Err)
}

type Outcome<T> = Result<T, kafka_protocol::ResponseError>;

/// All requests are for the transactional id `x`, the topic `t` and the group `g`.
impl Driver {
    fn init(&mut self, own: Option<Producer>) -> Outcome<Producer> {
        let token = self.send(Request::InitProducerId(init_request("x", own)));
        self.deliver();
        let response = reply!(self, InitProducerId, token);
        outcome(response.error_code, (response.producer_id.0, response.producer_epoch))
    }

    fn add(&mut self, (id, epoch): Producer, partitions: &[i32]) -> Vec<Outcome<()>> {
        let topic =
            AddPartitionsToTxnTopic::default().with_name(text("t")).with_partitions(partitions.to_vec());
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(text("x"))
            .with_v3_and_below_producer_id(id.into())
            .with_v3_and_below_producer_epoch(epoch)
            .with_v3_and_below_topics(vec![topic]);
        let topic = call!(self, AddPartitionsToTxn, request).results_by_topic_v3_and_below.remove(0);
        topic.results_by_partition.iter().map(|result| outcome(result.partition_error_code, ())).collect()
    }

    fn enlist(&mut self, (id, epoch): Producer, partition: i32) -> Outcome<TransactionId> {
        let (name, topic, adds) = ("x".to_owned(), "t".to_owned(), self.version >= NEW);
        call!(self, Enlist, Enlist { name, producer: id as u64, epoch: epoch as u32, topic, partition, adds })
    }

    fn stage(&mut self, request: TxnOffsetCommitRequest) -> Outcome<()> {
        outcome(call!(self, TxnOffsetCommit, request).topics[0].partitions[0].error_code, ())
    }

    /// Returns the producer for the next transaction.
    fn end(&mut self, producer: Producer, verdict: Verdict) -> Outcome<Producer> {
        let token = self.send(end_request(producer, verdict));
        self.deliver();
        let response = reply!(self, EndTxn, token);
        let next =
            if self.version >= NEW { (response.producer_id.0, response.producer_epoch) } else { producer };
        outcome(response.error_code, next)
    }

    fn resolve(&mut self, id: TransactionId, aborts: bool) -> Option<Verdict> {
        call!(self, Resolve, Resolve { name: "x".to_owned(), id, aborts }).unwrap()
    }

    fn stable_offset(&mut self, partition: i32) -> Outcome<i64> {
        let version = std::mem::replace(&mut self.version, 9);
        let topic =
            OffsetFetchRequestTopics::default().with_name(text("t")).with_partition_indexes(vec![partition]);
        let group =
            OffsetFetchRequestGroup::default().with_group_id(text("g")).with_topics(Some(vec![topic]));
        let request = OffsetFetchRequest::default().with_groups(vec![group]).with_require_stable(true);
        let fetched = call!(self, OffsetFetch, request).groups[0].topics[0].partitions.remove(0);
        self.version = version;
        outcome(fetched.error_code, fetched.committed_offset)
    }
}

/// An ongoing transaction in partition 0.
fn ongoing(version: i16) -> (Driver, Producer, TransactionId) {
    let mut driver = Driver::new();
    driver.version = version;
    let producer = driver.init(None).unwrap();
    if version < NEW {
        assert_eq!(driver.add(producer, &[0]), [Ok(())]);
    }
    let id = driver.enlist(producer, 0).unwrap();
    (driver, producer, id)
}

#[test]
fn a_commit_waits_a_while_for_its_partitions_and_can_be_repeated_in_either_protocol() {
    for version in 0..=NEW {
        let (mut driver, producer, id) = ongoing(version);

        let token = driver.send(end_request(producer, Verdict::Commit));
        assert!(!driver.responses.contains_key(&token));
        driver.advance(END_WAIT_MS);
        assert_eq!(reply!(driver, EndTxn, token).error_code, 0, "the decision is stored");
        let partitions = vec![("t".to_owned(), 0)];
        assert_eq!(
            driver.decisions,
            [Decision { name: "x".to_owned(), id, verdict: Verdict::Commit, partitions }]
        );

        let next = driver.end(producer, Verdict::Commit).unwrap();
        assert_eq!((producer.1, next), (0, (producer.0, i16::from(version == NEW))));
        driver.reload();
        driver.version = OLD;
        assert_eq!(driver.end(producer, Verdict::Commit), Ok(producer));
        assert_eq!(driver.end(producer, Verdict::Abort), Err(InvalidTxnState));
        assert_eq!(driver.add(next, &[0]), [Ok(())]);
        assert!(driver.enlist(next, 0).unwrap() > id);
    }
}

#[test]
fn the_old_protocol_writes_only_to_added_partitions_and_adds_all_or_none() {
    let (mut driver, producer, _) = ongoing(OLD);

    assert_eq!(driver.add(producer, &[1, 4]), [Err(OperationNotAttempted), Err(UnknownTopicOrPartition)]);
    assert_eq!(driver.enlist(producer, 1), Err(InvalidTxnState));
    driver.send(end_request(producer, Verdict::Abort));
    assert_eq!(driver.add(producer, &[1]), [Err(ConcurrentTransactions)]);
    driver.deliver();
    assert_eq!(driver.enlist(producer, 0), Err(InvalidTxnState));
    assert_eq!(driver.stage(offset_request(producer, 7)), Err(InvalidTxnState));
}

#[test]
fn the_new_protocol_refuses_the_late_requests_of_an_ended_transaction() {
    let (mut driver, first, _) = ongoing(NEW);
    let second = driver.end(first, Verdict::Commit).unwrap();
    assert_eq!(driver.end(second, Verdict::Commit), Err(InvalidTxnState));
    let third = driver.end(second, Verdict::Abort).unwrap();
    assert_eq!(driver.end(second, Verdict::Abort), Ok(third));

    let id = driver.enlist(third, 1).unwrap();

    assert_eq!(driver.enlist(second, 0), Err(ProducerFenced));
    assert_eq!(driver.end(second, Verdict::Abort), Err(ProducerFenced));
    assert_eq!(driver.resolve(id, false), None);
}

#[test]
fn offsets_are_unstable_until_the_end_and_only_a_commit_keeps_them() {
    for (verdict, expected) in [(Verdict::Commit, 7), (Verdict::Abort, 3)] {
        let (mut driver, producer, _) = ongoing(NEW);
        driver.commit(commit([0, 2], 3));

        for offset in [9, 7] {
            driver.stage(offset_request(producer, offset)).unwrap();
        }
        driver.reload();

        assert_eq!((driver.stable_offset(0), driver.stable_offset(2)), (Err(UnstableOffsetCommit), Ok(3)));
        assert_eq!(driver.fetch(0), Ok(3));
        driver.end(producer, verdict).unwrap();
        assert_eq!(driver.stable_offset(0), Ok(expected));
    }
}

#[test]
fn a_commit_that_is_acknowledged_before_its_partitions_have_it_has_stored_its_offsets() {
    let (mut driver, producer, _) = ongoing(NEW);
    driver.stage(offset_request(producer, 7)).unwrap();

    driver.send(end_request(producer, Verdict::Commit));
    driver.advance(END_WAIT_MS);
    driver.reload();

    assert_eq!(driver.stable_offset(0), Ok(7));
    assert_eq!(driver.deliver()[0].verdict, Verdict::Commit);
}

#[test]
fn a_later_commit_or_deletion_wins_over_a_pending_offset() {
    let partitions = vec![OffsetDeleteRequestPartition::default()];
    let topic = OffsetDeleteRequestTopic::default().with_name(text("t")).with_partitions(partitions);
    let deletion = OffsetDeleteRequest::default().with_group_id(text("g")).with_topics(vec![topic]);
    for (later, expected) in [
        (Request::OffsetCommit(commit([0], 20)), [20, 7]),
        (Request::OffsetCommit(commit([0], 20).with_generation_id_or_member_epoch(9)), [7, 7]),
        (Request::OffsetDelete(deletion), [-1, 7]),
        (Request::DeleteGroups(DeleteGroupsRequest::default().with_groups_names(vec![text("g")])), [-1, -1]),
    ] {
        let (mut driver, producer, _) = ongoing(NEW);
        driver.stage(offset_request(producer, 7)).unwrap();

        driver.send(later);
        driver.reload();
        driver.end(producer, Verdict::Commit).unwrap();

        assert_eq!([0, 1].map(|partition| driver.stable_offset(partition)), expected.map(Ok));
    }
}

#[test]
fn of_two_transactions_the_offset_that_was_sent_last_wins_if_it_commits() {
    for (is_last, commits, expected) in [(true, true, 20), (true, false, 7), (false, true, 7)] {
        let (mut driver, producer, _) = ongoing(NEW);
        let other = call!(driver, InitProducerId, init_request("y", None)).producer_id;
        let mut requests =
            [offset_request((other.0, 0), 20).with_transactional_id(text("y")), offset_request(producer, 7)];
        requests.rotate_left(usize::from(is_last));
        requests.into_iter().for_each(|request| driver.stage(request).unwrap());

        let end = EndTxnRequest::default().with_transactional_id(text("y")).with_producer_id(other);
        driver.send(Request::EndTxn(end.with_committed(commits)));
        driver.deliver();
        driver.end(producer, Verdict::Commit).unwrap();

        assert_eq!(driver.stable_offset(0), Ok(expected));
    }
}

#[test]
fn a_crash_at_any_write_of_a_commit_leaves_all_of_it_or_none() {
    for writes in 0..=4 {
        let (mut driver, producer, id) = ongoing(NEW);
        driver.stage(offset_request(producer, 7)).unwrap();
        driver.crash_at = Some(driver.writes + writes);

        driver.send(end_request(producer, Verdict::Commit));
        let mut delivered = driver.deliver();
        driver.crash_at = None;
        driver.reload();
        driver.advance(TIMEOUT_MS.into());
        delivered.extend(driver.deliver());

        let (verdict, offset) = if writes == 0 { (Verdict::Abort, -1) } else { (Verdict::Commit, 7) };
        assert!(!delivered.is_empty() && delivered.iter().all(|one| (one.id, one.verdict) == (id, verdict)));
        assert_eq!([0, 1].map(|partition| driver.stable_offset(partition)), [Ok(offset); 2], "{writes}");
    }
}

#[test]
fn a_member_that_has_lost_its_partitions_commits_no_offsets() {
    for is_classic in [true, false] {
        let (mut driver, producer, _) = ongoing(NEW);
        let member = if is_classic {
            driver.form([join("")])[0].member_id.clone()
        } else {
            driver.heartbeat(full("a", 0, &[]));
            text("a")
        };
        let at = |generation| {
            offset_request(producer, 7)
                .with_member_id(member.clone())
                .with_generation_id_or_member_epoch(generation)
        };

        assert_eq!(driver.stage(at(0)), Err(IllegalGeneration));
        assert_eq!(driver.stage(at(1).with_member_id(text("other"))), Err(UnknownMemberId));
        assert_eq!(driver.stable_offset(0), Ok(-1));
        assert_eq!((driver.stage(at(1)), driver.stage(offset_request(producer, 7))), (Ok(()), Ok(())));
    }
}

#[test]
fn a_new_producer_aborts_the_transaction_and_fences_the_old_one_for_good() {
    for version in [OLD, NEW] {
        let (mut driver, old, id) = ongoing(version);

        let new = driver.init(None).unwrap();

        assert_eq!((new, driver.resolve(id, false)), ((old.0, 1), Some(Verdict::Abort)));
        assert_eq!(driver.add(old, &[0]), [Err(ProducerFenced)]);
        assert_eq!(driver.stage(offset_request(old, 7)), Err(InvalidProducerEpoch));
        assert_eq!(
            [Verdict::Commit, Verdict::Abort].map(|verdict| driver.end(old, verdict)),
            [Err(ProducerFenced); 2]
        );
        assert_eq!(driver.init(Some(old)), Err(ProducerFenced));
        driver.version = 1;
        assert_eq!(driver.add(old, &[0]), [Err(InvalidProducerEpoch)]);
    }
}

#[test]
fn a_timeout_or_an_operator_aborts_and_fences_but_lets_the_producer_recover() {
    for (version, is_timeout) in [(OLD, true), (OLD, false), (NEW, true), (NEW, false)] {
        let (mut driver, producer, id) = ongoing(version);
        driver.advance(i64::from(TIMEOUT_MS) - 1);
        driver.reload();
        assert_eq!(driver.resolve(id, false), None);

        if is_timeout {
            driver.advance(1);
        } else {
            assert_eq!(driver.resolve(id, true), Some(Verdict::Abort));
        }

        assert_eq!(driver.deliver()[0].verdict, Verdict::Abort);
        assert_eq!(driver.enlist(producer, 0), Err(ProducerFenced));
        assert_eq!(driver.end(producer, Verdict::Commit), Err(ProducerFenced));
        let next = Ok((producer.0, 1));
        assert_eq!(
            driver.end(producer, Verdict::Abort),
            if version == NEW { next } else { Err(ProducerFenced) }
        );
        assert_eq!([(); 2].map(|()| driver.init(Some(producer))), [next; 2]);
    }
}

#[test]
fn an_operator_cannot_abort_a_commit_and_an_unknown_transaction_is_aborted() {
    let (mut driver, producer, id) = ongoing(OLD);

    driver.send(end_request(producer, Verdict::Commit));

    assert_eq!(driver.resolve(id, true), Some(Verdict::Commit));
    assert_eq!(driver.resolve(TransactionId { number: id.number + 1, ..id }, false), Some(Verdict::Abort));
}

#[test]
fn a_coordinator_that_may_have_lost_writes_finishes_decisions_and_fences_every_epoch() {
    for (version, is_decided) in [(OLD, true), (OLD, false), (NEW, true), (NEW, false)] {
        let (mut driver, producer, _) = ongoing(version);
        if is_decided {
            driver.send(end_request(producer, Verdict::Commit));
        }

        driver.last_loss = 1;
        driver.reload();
        driver.advance(0);

        assert_eq!(driver.deliver()[0].verdict, if is_decided { Verdict::Commit } else { Verdict::Abort });
        // In the old protocol, the same request could mean a later transaction that is lost.
        assert_eq!(driver.end(producer, Verdict::Commit).is_ok(), is_decided && version == NEW);
        for epoch in 0..3 {
            assert_eq!(driver.add((producer.0, epoch), &[0]), [Err(ProducerFenced)]);
        }
        let renewed = driver.init(Some((producer.0, 9))).unwrap();
        assert_ne!(renewed.0, producer.0);
        assert_eq!(driver.add(renewed, &[0]), [Ok(())]);
    }
}

#[test]
fn a_commit_becomes_an_abort_if_a_partition_may_have_lost_its_records() {
    let (mut driver, producer, id) = ongoing(NEW);

    driver.account.set_unreachable(true);
    assert_eq!(driver.end(producer, Verdict::Commit), Err(CoordinatorLoadInProgress));
    driver.account.set_unreachable(false);
    driver.account.end_epoch_at(0);

    assert_eq!(driver.end(producer, Verdict::Commit), Err(ProducerFenced));
    assert_eq!(driver.resolve(id, false), Some(Verdict::Abort));
}

#[test]
fn an_exhausted_epoch_gives_a_new_producer_id_and_a_transaction_takes_two_writes() {
    let (mut driver, mut producer, _) = ongoing(NEW);
    let (first_id, before) = (producer.0, driver.writes);

    for _ in 1..i16::MAX {
        producer = driver.end(producer, Verdict::Commit).unwrap();
        driver.enlist(producer, 0).unwrap();
    }
    let renewed = driver.end(producer, Verdict::Commit).unwrap();

    assert_eq!(driver.writes - before, 2 * i16::MAX as usize - 1);
    assert_eq!((producer, renewed.1), ((first_id, i16::MAX - 1), 0));
    assert_ne!(renewed.0, first_id);
    assert_eq!(driver.end(producer, Verdict::Commit), Ok(renewed));
}

#[test]
fn unused_ids_make_room_and_expire_but_one_with_a_transaction_stays() {
    let (mut driver, producer, id) = ongoing(NEW);
    driver.send(end_request(producer, Verdict::Commit));
    let create = |driver: &mut Driver, name: &str| {
        outcome(call!(driver, InitProducerId, init_request(name, None)).error_code, ())
    };
    for index in 1..TRANSACTIONAL_IDS_MAX {
        create(&mut driver, &index.to_string()).unwrap();
    }

    assert_eq!(create(&mut driver, "more"), Err(PolicyViolation));
    driver.advance(TRANSACTIONAL_ID_EVICTION_MS);
    assert_eq!(create(&mut driver, "more"), Ok(()));
    assert_eq!(driver.store.len(), TRANSACTIONAL_IDS_MAX);
    driver.advance(TRANSACTIONAL_ID_RETENTION_MS);
    (0..100).for_each(|_| driver.advance(0));
    assert_eq!((driver.store.len(), driver.resolve(id, false)), (1, Some(Verdict::Commit)));
}

#[test]
fn sizes_timeouts_permissions_and_the_format_are_checked() {
    let (mut driver, producer, _) = ongoing(NEW);
    driver.account.set_topic("t", 1, 100_000);
    let all: Vec<_> = (0..100_000).collect();
    let too_long = init_request("x", None).with_transaction_timeout_ms(TRANSACTION_TIMEOUT_MS_MAX + 1);

    assert_eq!(driver.add(producer, &all)[0], Err(PolicyViolation));
    assert_eq!(call!(driver, InitProducerId, too_long).error_code, InvalidTransactionTimeout.code());
    assert_eq!(call!(driver, InitProducerId, init_request("", None)).error_code, InvalidRequest.code());
    for (name, error) in [
        ("x", TransactionalIdAuthorizationFailed),
        ("g", GroupAuthorizationFailed),
        ("t", TopicAuthorizationFailed),
    ] {
        driver.account.denied = Some(name);
        assert_eq!(driver.stage(offset_request(producer, 7)), Err(error));
    }
    assert_eq!(driver.add(producer, &[1]), [Err(TopicAuthorizationFailed)]);
    driver.account.denied = Some("x");
    assert_eq!(driver.init(None), Err(TransactionalIdAuthorizationFailed));
}

#[test]
fn lists_and_descriptions_show_the_permitted_ids() {
    let (mut driver, producer, _) = ongoing(NEW);
    driver.send(Request::InitProducerId(init_request("y", None)));
    driver.advance(10);
    let list = |driver: &mut Driver, request: ListTransactionsRequest| -> Vec<String> {
        let listed = call!(driver, ListTransactions, request).transaction_states;
        listed.iter().map(|one| format!("{} {}", *one.transactional_id, one.transaction_state)).collect()
    };
    let all = ListTransactionsRequest::default;

    assert_eq!(list(&mut driver, all()), ["x Ongoing", "y Empty"]);
    assert_eq!(list(&mut driver, all().with_state_filters(vec![text("Empty")])), ["y Empty"]);
    assert_eq!(list(&mut driver, all().with_producer_id_filters(vec![producer.0.into()])), ["x Ongoing"]);
    assert_eq!([9, 10].map(|ms| list(&mut driver, all().with_duration_filter(ms)).len()), [1, 0]);
    driver.account.denied = Some("y");
    assert_eq!(list(&mut driver, all()), ["x Ongoing"]);
    let request =
        DescribeTransactionsRequest::default().with_transactional_ids(["x", "x", "y", "z"].map(text).into());
    let described = call!(driver, DescribeTransactions, request).transaction_states;
    let codes: Vec<_> = described.iter().map(|one| outcome(one.error_code, ())).collect();
    assert_eq!(codes, [Ok(()), Err(TransactionalIdAuthorizationFailed), Err(TransactionalIdNotFound)]);
    assert_eq!(
        (described[0].transaction_start_time_ms, &described[0].topics[0].partitions[..]),
        (1000, &[0][..])
    );
}

#[test]
fn the_stored_format_is_pinned() {
    let (mut driver, producer, _) = ongoing(NEW);
    driver.stage(offset_request(producer, 7)).unwrap();
    driver.send(end_request(producer, Verdict::Commit));

    let stored: String =
        driver.store.iter().map(|(subject, value)| format!("{subject} {value:x}\n")).collect();

    assert!(stored == include_str!("stored_transaction.txt"), "the value is now:\n{stored}");
}
