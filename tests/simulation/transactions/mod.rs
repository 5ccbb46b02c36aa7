//! Runs with Kafka transactions. A feeder fills `INPUT`, and two processors, one for each transaction protocol, copy it to `LEFT`
//! and `RIGHT` in read-process-write loops. Their instances crash or linger as zombies, and their requests are delayed and repeated.
//!
//! | file | is |
//! |---|---|
//! | [`port`] | a stand-in for the Kafka port, around the real coordinator and logs |
//! | [`producers`] | the feeder and the processors |
//! | [`readers`] | fetches in both sites, NATS consumers, gets and core subscribers |
//! | [`operator`] | switchovers and promotions |
//! | [`checks`] | aborted reads, lost writes, torn transactions, and exactly-once processing |

mod checks;
mod operator;
mod port;
mod producers;
mod readers;

use std::sync::Arc;

use levee_protocol::api::{StreamConfig, StreamSource, call};
use levee_protocol::time::Nanos;
use levee_protocol::topic::GROUPS_STREAM;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use self::checks::History;
use self::port::Coordinators;
use self::producers::{FEEDER, PROCESSORS};
use crate::connection::Client;
use crate::host::Site;
use crate::plan::Feature;
use crate::rng::Rng;
use crate::world::{World, eventually};

const INPUT: &str = "INPUT";
const OUTPUTS: [&str; 2] = ["LEFT", "RIGHT"];
const TOPICS: [&str; 3] = [INPUT, OUTPUTS[0], OUTPUTS[1]];
/// Of the first output, in runs with one site. It removes nothing, so it would keep an aborted record.
const MIRROR: &str = "LEFT_MIRROR";

pub(crate) struct Pipeline {
    world: Arc<World>,
    coordinators: Coordinators,
    history: Mutex<History>,
}

impl Pipeline {
    /// Creates the streams, and starts the clients.
    pub(crate) async fn start(
        world: &Arc<World>,
        working: &mut JoinSet<()>,
        subscribing: &mut JoinSet<()>,
    ) -> Result<Arc<Self>, String> {
        let this = Arc::new(Self {
            world: Arc::clone(world),
            coordinators: Coordinators::default(),
            history: Mutex::default(),
        });
        let (client, shared) = (Client::new(world), || Arc::clone(&this));
        for config in this.streams() {
            client.require(&call::stream_create(&config)).await?;
        }
        for topic in OUTPUTS {
            client.require(&readers::consumer(topic)).await?;
            subscribing.spawn(shared().consume(topic));
            subscribing.spawn(shared().subscribe(topic));
        }
        if world.plan.has(Feature::Sites) {
            this.protect().await?;
            working.spawn(shared().operate());
        } else {
            let mirror = Some(StreamSource { name: OUTPUTS[0].to_owned(), ..StreamSource::default() });
            let plain = world.plan.plain_stream(MIRROR, &[]);
            let config = StreamConfig { mirror, duplicate_window: Nanos::ZERO, ..plain };
            client.require(&call::stream_create(&config)).await?;
        }
        for site in this.sites() {
            subscribing.spawn(shared().end_orphans(site));
            for topic in OUTPUTS {
                subscribing.spawn(shared().follow(site, topic));
            }
        }
        for job in [FEEDER].into_iter().chain(PROCESSORS) {
            subscribing.spawn(shared().supervise(job));
        }
        working.spawn(shared().publish());
        working.spawn(shared().get());
        Ok(this)
    }

    /// Sends one more transaction through the pipeline, and waits until all work is done and every promise is kept.
    pub(crate) async fn inspect(&self) -> Result<(), String> {
        self.history.lock().needs_input = true;
        eventually(|| self.check()).await
    }

    /// The streams that fail over.
    fn streams(&self) -> Vec<StreamConfig> {
        let plan = &self.world.plan;
        let groups = plan.plain_stream(GROUPS_STREAM, &["$KAFKA.group.>", "$KAFKA.offset.>"]);
        let topics = TOPICS.map(|topic| plan.tiered(plan.plain_stream(topic, &[topic])));
        topics.into_iter().chain([StreamConfig { max_msgs_per_subject: 1, ..groups }]).collect()
    }

    fn sites(&self) -> impl Iterator<Item = Site> {
        [Site::East, Site::West].into_iter().filter(|site| self.world.plan.servers(*site) > 0)
    }

    /// The site that clients use.
    fn active(&self) -> Site {
        self.history.lock().active
    }

    fn rng(&self) -> Rng {
        Rng::new(self.world.seed, &format!("pipeline {}", self.world.next_id()))
    }
}
