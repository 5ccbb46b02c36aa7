//! A stream with its checkpoint rows, whose messages are empty and have their sequences as subjects.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use levee_broker_core::rows::{RowKind, StateRow};
use levee_broker_core::stream::{EntryId, Loading, MessageView, ReadFailed, Reply, StreamMachine};
use levee_protocol::api::{AckPolicy, ConsumerConfig, ConsumerCreateAction, RetentionPolicy, StreamConfig};
use levee_protocol::command::{StreamCommand, Undecodable};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::record::{BlockBuilder, Record, RecordRef};
use levee_protocol::time::Timestamp;

pub(crate) const START: Timestamp = Timestamp(1);

#[derive(Default)]
pub(crate) struct Stream {
    pub(crate) machine: StreamMachine,
    pub(crate) rows: BTreeMap<(RowKind, Vec<u8>), Vec<u8>>,
    log_index: u64,
}

impl Stream {
    pub(crate) fn new(level: FeatureLevel, retention: RetentionPolicy, messages: u64) -> Self {
        let mut stream = Self::default();
        stream.apply(&StreamCommand::RaiseLevel { level });
        stream.configure(retention);
        stream.publish_through(messages);
        stream
    }

    pub(crate) fn publish_through(&mut self, last: u64) {
        for first in (self.machine.last_seq().0 + 1..=last).step_by(1000) {
            let mut block = BlockBuilder::default();
            (first..=last).take(1000).for_each(|seq| block.push(format!("s.{seq}").as_bytes(), b"", b""));
            self.apply(&StreamCommand::Publish(block.finish(START)));
        }
    }

    pub(crate) fn apply(&mut self, command: &StreamCommand) -> Reply {
        self.log_index += 1;
        let messages = Messages { last: self.machine.last_seq() };
        self.machine.apply_entry(EntryId::in_first_term(self.log_index), command, &messages).unwrap().reply
    }

    pub(crate) fn configure(&mut self, retention: RetentionPolicy) {
        let config =
            Box::new(StreamConfig { subjects: vec!["s.>".into()], retention, ..StreamConfig::default() });
        self.apply(&StreamCommand::Configure { now: START, created: START, revision: 1, config });
    }

    /// Creates or updates a durable consumer. Returns the code of the error, if any.
    pub(crate) fn put_consumer(&mut self, config: ConsumerConfig, default_max: i64) -> Option<u16> {
        let (name, action) = (name(&config.durable_name), ConsumerCreateAction::CreateOrUpdate);
        let config = Box::new(config);
        match self.apply(&StreamCommand::CreateConsumer { now: START, name, config, action, default_max }) {
            Reply::Rejected(error) => Some(error.err_code),
            _ => None,
        }
    }

    pub(crate) fn delete_consumer(&mut self, consumer: &str) {
        self.apply(&StreamCommand::DeleteConsumer { now: START, name: name(consumer), incarnation: None });
    }

    /// Writes the dirty rows, and returns the size of those of consumers.
    pub(crate) fn checkpoint(&mut self) -> usize {
        let mut bytes = 0;
        for row in self.machine.dirty_rows() {
            if row.deletes_kind() {
                self.rows.retain(|(kind, _), _| *kind != row.kind);
            }
            let StateRow { kind, key, value } = row;
            if matches!(kind, RowKind::Consumer | RowKind::ConsumerProgress) {
                bytes += key.len() + value.as_ref().map_or(0, Vec::len);
            }
            match value {
                Some(value) => self.rows.insert((kind, key), value),
                None => self.rows.remove(&(kind, key)),
            };
        }
        bytes
    }

    /// Loads the rows in reverse order, because any order must work.
    pub(crate) fn loaded(&self) -> Result<StreamMachine, Undecodable> {
        let mut loading = Loading::default();
        self.rows.iter().rev().try_for_each(|((kind, key), value)| loading.take(*kind, key, value))?;
        loading.finish()
    }
}

pub(crate) fn name(text: &str) -> ConsumerName {
    ConsumerName::parse(text).unwrap()
}

pub(crate) fn durable(name: &str) -> ConsumerConfig {
    ConsumerConfig {
        durable_name: name.into(),
        name: name.into(),
        ack_policy: AckPolicy::Explicit,
        ..ConsumerConfig::default()
    }
}

struct Messages {
    last: Seq,
}

impl MessageView for Messages {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        let (subject, empty) = (format!("s.{seq}").into(), bytes::Bytes::new);
        let record = Record { seq, timestamp: START, subject, header: empty(), payload: empty() };
        Ok((Seq(1)..=self.last).contains(&seq).then_some(record))
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        let mut seq = from.max(Seq(1));
        while let Some(record) = self.record(seq)?
            && visit(seq, record.borrowed()).is_continue()
        {
            seq = seq.next();
        }
        Ok(())
    }
}
