use super::*;

/// A slicer and partitions that answer at once.
struct World {
    slicer: Slicer<usize>,
    view: View,
    now: Timestamp,
    probes: Vec<(usize, Ticket)>,
}

struct View {
    /// The undelivered messages of each partition.
    messages: Vec<u64>,
    /// A partition whose leader answers nothing, and whether the owner has noticed.
    hung: Option<(usize, bool)>,
}

impl PartitionView for View {
    type Leader = usize;

    fn count(&self) -> usize {
        self.messages.len()
    }

    fn exists(&self, _: usize) -> bool {
        true
    }

    fn leader(&self, partition: usize) -> Option<usize> {
        (self.hung != Some((partition, true))).then_some(partition)
    }

    fn is_lost(&self, leader: usize, _: Nanos) -> bool {
        self.leader(leader).is_none()
    }

    fn has_interest(&self, _: &[u8]) -> bool {
        true
    }
}

impl World {
    fn new(messages: &[u64]) -> Self {
        let view = View { messages: messages.to_vec(), hung: None };
        Self { slicer: Slicer::new(NodeId(1), 7, 0), view, now: Timestamp(0), probes: Vec::new() }
    }

    fn pull(&mut self, inbox: &'static str, body: &'static str) -> Vec<String> {
        self.slicer.push(inbox.into(), body.into(), self.now).unwrap();
        self.run()
    }

    /// Runs until nothing happens. Returns `inbox partition:messages` for each slice with messages, and the statuses.
    fn run(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            let (mut actions, mut reports) = (Vec::new(), Vec::new());
            self.slicer.advance(&self.view, self.now, &mut actions);
            for action in actions {
                match action {
                    SlicerAction::Assign { partition, .. } if self.view.hung == Some((partition, false)) => {}
                    SlicerAction::Assign { partition, tracking, reply, .. } if reply.is_empty() => {
                        self.probes.push((partition, tracking.ticket));
                    }
                    SlicerAction::Assign { partition, tracking, reply, .. } => {
                        let messages = tracking.messages_max.min(self.view.messages[partition]);
                        self.view.messages[partition] -= messages;
                        if messages > 0 {
                            lines.push(format!("{} {partition}:{messages}", String::from_utf8_lossy(&reply)));
                        }
                        let end = if messages == tracking.messages_max {
                            PullEnd::Passed
                        } else {
                            PullEnd::Drained
                        };
                        let (served, pending) =
                            (Served { messages, bytes: 0 }, self.view.messages[partition]);
                        reports.push(Report { served, pending, ..Report::ended(tracking.ticket, end) });
                    }
                    SlicerAction::Notify(notice) => {
                        lines.push(String::from_utf8_lossy(&notice.header).trim_end().replace("\r\n", ", "));
                    }
                    SlicerAction::Reject { .. } => lines.push("rejected".into()),
                }
            }
            self.probes.retain(|(partition, ticket)| {
                let pending = self.view.messages[*partition];
                reports.extend(
                    (pending > 0).then(|| Report { pending, ..Report::ended(*ticket, PullEnd::Passed) }),
                );
                pending == 0
            });
            if reports.is_empty() {
                return lines;
            }
            reports.iter().for_each(|report| self.slicer.on_report(report, self.now));
        }
    }
}

#[test]
fn partitions_with_messages_take_turns() {
    let mut world = World::new(&[5000, 0, 5000, 5000]);
    // By the end of these, the probes have found the messages.
    world.pull("a", "1");
    world.pull("a", "1");

    let mut after = |pause| {
        world.now = world.now.plus(pause);
        world.pull("a", "1").concat()
    };

    assert_eq!([TURN_TIME_MAX; 3].map(&mut after), ["a 2:1", "a 3:1", "a 0:1"]);
    assert_eq!(after(Nanos::ZERO), "a 0:1");
    assert_eq!(world.pull("a", "1200"), ["a 0:500", "a 2:500", "a 3:200"]);
}

#[test]
fn waiting_requests_share_a_burst_and_need_one_probe_for_each_partition() {
    let mut world = World::new(&[0, 0]);
    world.pull("a", "100");
    world.pull("b", "100");
    assert_eq!(world.probes.len(), 2);

    world.view.messages[1] = 10;

    assert_eq!(world.run(), ["a 1:5", "b 1:5"]);
}

#[test]
fn a_request_that_must_not_wait_asks_every_partition_before_it_ends() {
    let mut world = World::new(&[0, 0, 0]);
    assert_eq!(world.pull("a", r#"{"no_wait":true}"#), ["NATS/1.0 404 No Messages"]);
    // The probes' reports are late.
    world.probes.clear();
    world.view.messages = vec![0, 1, 2];

    assert_eq!(
        world.pull("a", r#"{"batch":9,"no_wait":true}"#),
        ["a 2:2", "a 1:1", "NATS/1.0 404 No Messages"]
    );
}

#[test]
fn a_request_goes_on_without_a_hung_leader_and_expires_with_what_is_left() {
    let mut world = World::new(&[3, 4]);
    world.view.hung = Some((0, false));
    assert_eq!(world.pull("a", r#"{"batch":9,"expires":2000000000}"#), [""; 0]);

    (world.view.hung, world.now) = (Some((0, true)), world.now.plus(CHECK_INTERVAL));
    assert_eq!(world.run(), ["a 1:4"]);

    world.now = world.now.plus(Nanos::from_secs(2));
    assert_eq!(
        world.run(),
        ["NATS/1.0 408 Request Timeout, Nats-Pending-Messages: 5, Nats-Pending-Bytes: 0"]
    );
}

#[test]
fn a_partition_without_a_leader_does_not_look_empty() {
    const UNAVAILABLE: &str = "NATS/1.0 503, Nats-Pending-Messages: 1, Nats-Pending-Bytes: 0";
    let check = |messages: &[u64], body, expected: &[&str]| {
        let mut world = World::new(messages);
        world.view.hung = Some((0, true));
        assert_eq!(world.pull("a", body), [""; 0], "{body}");

        world.now = world.now.plus(NO_WAIT_LEADER_TIMEOUT);

        assert_eq!(world.run(), expected, "{body}");
    };

    check(&[3], "1", &[UNAVAILABLE]);
    check(&[3, 0], r#"{"no_wait":true}"#, &[UNAVAILABLE]);
    check(&[3, 0], r#"{"expires":2000000000}"#, &[UNAVAILABLE]);
    let continuous = r#"{"expires":2000000000,"idle_heartbeat":1000000000}"#;
    check(&[3, 0], continuous, &[UNAVAILABLE, "NATS/1.0 409 Leadership Change"]);
}

#[test]
fn a_request_without_any_leader_ends_while_its_client_still_listens() {
    let mut world = World::new(&[3]);
    world.view.hung = Some((0, true));
    world.pull("a", r#"{"expires":2000000000}"#);

    world.now = world.now.plus(Nanos::from_millis(1800));

    assert_eq!(world.run(), ["NATS/1.0 503, Nats-Pending-Messages: 1, Nats-Pending-Bytes: 0"]);
}

#[test]
fn a_request_that_must_not_wait_outlasts_an_election() {
    let mut world = World::new(&[3, 0]);
    world.view.hung = Some((0, true));
    world.pull("a", r#"{"no_wait":true}"#);

    (world.view.hung, world.now) = (None, world.now.plus(CHECK_INTERVAL));

    assert_eq!(world.run(), ["a 0:1"]);
}
