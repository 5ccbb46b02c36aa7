//! One site's copy of the stream, and the commands that its clients and its meta group give it.

use std::collections::BTreeMap;

use levee_broker_core::consumer::Ledger;
use levee_broker_core::stream::publish::counter;
use levee_broker_core::stream::{PublishReply, Reply, StreamMachine};
use levee_broker_core::testing::{Bench, load};
use levee_protocol::api::site::{InfoRequest, Replication, promoted_config};
use levee_protocol::api::{AckPolicy, ConsumerConfig, ConsumerCreateAction, StreamConfig};
use levee_protocol::command::progress::{DeliveredRun, SettledRun, Settlement};
use levee_protocol::command::site::SiteCommand;
use levee_protocol::command::{ConsumerProgress, Progress, StreamCommand};
use levee_protocol::feature_level::FeatureLevel;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::record::{BlockBuilder, Record, RecordFlags};
use levee_protocol::time::Timestamp;

use super::oracle::History;

pub(super) struct Site {
    pub(super) name: &'static str,
    pub(super) stream: Bench,
    /// After a rejoin: the stream that was set aside, and the last sequence to copy from it.
    pub(super) seed: Option<(Bench, u64)>,
    /// This site's clock.
    pub(super) now: Timestamp,
    pub(super) history: History,
    level: FeatureLevel,
    revision: u64,
}

impl Site {
    pub(super) fn new(name: &'static str, config: StreamConfig, level: FeatureLevel, now: Timestamp) -> Self {
        let mut site = Self {
            name,
            stream: Bench::default(),
            seed: None,
            now,
            history: History::default(),
            level,
            revision: 0,
        };
        site.create(config);
        site
    }

    /// Replaces the stream with an empty one, and returns the old one.
    pub(super) fn create(&mut self, config: StreamConfig) -> Bench {
        let old = std::mem::take(&mut self.stream);
        self.apply(&StreamCommand::RaiseLevel { level: self.level });
        self.configure(config);
        old
    }

    pub(super) fn machine(&self) -> &StreamMachine {
        &self.stream.machine
    }

    pub(super) fn config(&self) -> StreamConfig {
        self.machine().config().cloned().expect("the stream is configured")
    }

    pub(super) fn info(&self) -> Replication {
        self.machine().replication(&InfoRequest { config: true, ..InfoRequest::default() })
    }

    /// Applies a command as the log would bring it: through its encoding.
    pub(super) fn apply(&mut self, command: &StreamCommand) -> Reply {
        let decoded = StreamCommand::decode(command.encode().into_bytes()).expect("a command decodes");
        let outcome = self.stream.apply(&decoded);
        self.history.record(&decoded, &outcome, self.stream.machine.last_seq().0);
        outcome.reply
    }

    pub(super) fn apply_site(&mut self, command: SiteCommand) -> Reply {
        self.apply(&StreamCommand::Site { now: self.now, command })
    }

    pub(super) fn configure(&mut self, config: StreamConfig) {
        self.revision += 1;
        let (now, revision, config) = (self.now, self.revision, Box::new(config));
        self.apply(&StreamCommand::Configure { now, created: now, revision, config });
    }

    /// What a promotion would give now, from the standby's rows. `None` if it has not reached its origin.
    pub(super) fn promoted_copy(&self) -> Result<Option<Self>, String> {
        let Some(origin) = self.machine().site().origin_config() else { return Ok(None) };
        let mut stream = Bench::default();
        stream.machine = load(self.machine().all_rows()).map_err(|error| error.to_string())?;
        stream.view = self.stream.view.clone();
        let mut copy = Self { stream, seed: None, history: History::default(), ..*self };
        copy.promote(origin)?;
        Ok(Some(copy))
    }

    /// Promotes the standby, and checks that every message beyond its promotion point is set aside unchanged.
    pub(super) fn promote(&mut self, origin: &StreamConfig) -> Result<(), String> {
        let (point, mut set_aside) = (self.promotion_point(), BTreeMap::new());
        let mut later = self.messages().split_off(&(point + 1));
        self.configure(promoted_config(&self.config(), origin, None));
        later.retain(|seq, _| !self.history.erased.contains(seq));
        if let Some(late) = self.machine().site().late_arrivals().cloned() {
            let mut after = 0;
            while after < late.last_seq {
                let part = self.machine().site().read_late(&late, after, &self.stream.view);
                let part = part.map_err(|error| error.to_string())?;
                let block = part.messages().map_err(|error| error.to_string())?;
                let records = part
                    .seqs
                    .iter()
                    .zip(0..)
                    .filter_map(|(seq, at)| Some((*seq, block.as_ref()?.record_owned(at, Seq(*seq)))));
                set_aside.extend(records);
                after = part.through;
            }
            self.apply_site(SiteCommand::ReleaseLate(late.last_seq));
        }
        if set_aside != later || self.stream.view.records().any(|record| record.seq.0 > point) {
            return Err(format!(
                "a promotion at {point} sets {:?} aside, of {:?}",
                set_aside.keys(),
                later.keys()
            ));
        }
        Ok(())
    }

    /// The last sequence that a promotion keeps.
    pub(super) fn promotion_point(&self) -> u64 {
        let state = self.machine().replication(&InfoRequest::default());
        state.promotion_seq.unwrap_or(state.last_seq)
    }

    /// Starts the history anew, at a moment when the two sites are equal.
    pub(super) fn forget_history(&mut self) {
        self.history = History::beginning_with(self.messages(), &self.config());
    }

    pub(super) fn retry(&mut self, id: u64) -> PublishReply {
        self.publish("s.0.0", id, "")
    }

    /// `headers` are further header lines. A counter stream gets an increment instead.
    pub(super) fn publish(&mut self, subject: &str, id: u64, headers: &str) -> PublishReply {
        let (mut block, subject) = (BlockBuilder::default(), subject.as_bytes());
        let header = |more: &str| format!("NATS/1.0\r\nNats-Msg-Id: {id}\r\n{more}\r\n").into_bytes();
        if self.machine().config().is_some_and(|config| config.allow_msg_counter) {
            let last = self.stream.view.records().filter(|record| record.subject == subject).last();
            let digits =
                last.iter().flat_map(|record| record.payload.iter()).filter(|byte| byte.is_ascii_digit());
            let sum = digits.fold(0, |sum, digit| sum * 10 + u64::from(digit - b'0')) + 1;
            let flags = RecordFlags::PUBLISHED.and(RecordFlags::COUNTED);
            block.push_flagged(
                flags,
                subject,
                &header("Nats-Incr: +1\r\n"),
                &counter::body(&sum.to_string()),
            );
        } else {
            block.push(subject, &header(headers), format!("{id} at {}", self.name).as_bytes());
        }
        match self.apply(&StreamCommand::Publish(block.finish(self.now))) {
            Reply::Publish(mut replies) => replies.remove(0),
            other => panic!("a publish got {other:?}"),
        }
    }

    pub(super) fn create_consumer(&mut self, name: &ConsumerName, filter: &str) {
        let config = Box::new(ConsumerConfig {
            durable_name: name.as_str().to_owned(),
            ack_policy: AckPolicy::Explicit,
            filter_subject: filter.to_owned(),
            ..ConsumerConfig::default()
        });
        let (now, name, action) = (self.now, name.clone(), ConsumerCreateAction::CreateOrUpdate);
        self.apply(&StreamCommand::CreateConsumer { now, name, config, action, default_max: 0 });
    }

    /// Delivers a consumer's next message, and acknowledges it or leaves it pending.
    pub(super) fn consume(&mut self, name: &ConsumerName, acks: bool) {
        let Some(ledger) = self.machine().consumer(name) else { return };
        let delivered = ledger.ack_state().delivered();
        let is_next = |record: &Record| record.seq > delivered.stream && ledger.wants(&record.subject);
        let Some(seq) = self.messages().into_values().find(is_next).map(|record| record.seq) else { return };
        let run = DeliveredRun {
            first_consumer_seq: delivered.consumer + 1,
            first_seq: seq,
            count: 1,
            attempt: 1,
            at: self.now,
        };
        let ack = SettledRun { first: seq, last: seq, how: Settlement::Acked };
        let progress = ConsumerProgress {
            name: name.clone(),
            incarnation: ledger.incarnation(),
            delivered: vec![run],
            settled: acks.then_some(ack).into_iter().collect(),
            passed: Vec::new(),
            through: Seq::NONE,
            waits: Vec::new(),
            dead: Vec::new(),
        };
        self.apply(&StreamCommand::Progress(Progress { now: self.now, consumers: vec![progress] }));
    }

    /// Goes on from a checkpoint, as a new leader would, without anything that was only in memory.
    pub(super) fn restart(&mut self) -> Result<(), String> {
        self.stream.checkpoint();
        let loaded = self.stream.loaded();
        if loaded.all_rows() != self.machine().all_rows()
            || loaded.site().role() != self.machine().site().role()
        {
            return Err(format!("the checkpoint of {} does not load as the same stream", self.name));
        }
        self.stream.machine = loaded;
        Ok(())
    }

    pub(super) fn messages(&self) -> BTreeMap<u64, Record> {
        messages_of(&self.stream)
    }

    /// Each consumer's last delivery and pending messages.
    pub(super) fn consumers(&self) -> BTreeMap<ConsumerName, (Seq, Vec<Seq>)> {
        let machine = self.machine();
        let position = |(name, ledger): (&ConsumerName, &Ledger)| {
            let state = ledger.archived(machine.last_seq());
            let pending = state.pending.iter().flatten().map(|(seq, _)| Seq(*seq));
            (
                name.clone(),
                (state.delivered.stream_seq, pending.filter(|seq| machine.stored().contains(*seq)).collect()),
            )
        };
        machine.consumers().map(position).collect()
    }
}

pub(super) fn messages_of(stream: &Bench) -> BTreeMap<u64, Record> {
    let live = stream.view.records().filter(|record| stream.machine.stored().contains(record.seq));
    live.map(|record| (record.seq.0, record.clone())).collect()
}
