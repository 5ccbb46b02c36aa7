//! Adds a server to each zone, removes the oldest of each, and kills a zone, while clients publish to every stream.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;

use super::Shape;
use super::history::{Publish, Response};
use super::layout::{Layout, bounds};
use super::publishers::{self, Publisher};
use super::testbed::{Testbed, ZONES};
use crate::load::join;
use crate::servers::Binaries;

/// Long enough for earlier balancing rounds to end, so that the loss of the zone has to begin its own.
const STEADY: Duration = Duration::from_secs(35);

/// One change, until the cluster was even again.
struct Step {
    name: &'static str,
    time: Range<Instant>,
    /// How long the change itself took.
    changed: Duration,
    meta_entries: u64,
    layout: Layout,
}

/// Prints a row for each step. Fails unless leaders and replicas even out after each, the streams hold what was
/// acknowledged, the manual allows every publish error, and no server logs an error.
pub fn run(binaries: &Binaries, shape: &Shape) -> anyhow::Result<()> {
    let mut testbed = Testbed::start(binaries, shape, shape.servers_per_zone)?;
    testbed.create_streams()?;
    // These two servers are neither removed nor killed.
    let connect = |number| Publisher::connect(testbed.servers.address(ZONES + number as usize % 2), number);
    let publishers = (0..publishers::COUNT).map(connect).collect::<anyhow::Result<Vec<_>>>()?;
    let stop = AtomicBool::new(false);
    let (steps, publishes) = std::thread::scope(|scope| {
        let threads =
            publishers.into_iter().map(|publisher| scope.spawn(|| publisher.run(shape, &stop))).collect();
        let steps = steps(&mut testbed);
        eprintln!("reading the streams back");
        stop.store(true, Ordering::Relaxed);
        (steps, join(threads))
    });
    let steps = steps?;
    let publishes: Vec<Publish> = publishes?.into_iter().flatten().collect();

    println!(
        "\n| step | servers | done, s | even, s | leaders | replicas | meta entries | publishes | errors | median, ms | slowest, ms |"
    );
    println!("{}|", "|---".repeat(11));
    steps.iter().for_each(|step| step.print(&publishes));
    println!("\nThe streams agree with the responses to all {} publishes.", publishes.len());
    let [.., zone_loss] = &steps;
    let forbidden = publishes.iter().filter(|publish| !publish.is_allowed(zone_loss.time.start)).count();
    testbed.check_logs()?;
    ensure!(forbidden == 0, "{forbidden} publishes got an error that the manual does not allow");
    Ok(())
}

fn steps(testbed: &mut Testbed<'_>) -> anyhow::Result<[Step; 4]> {
    Ok([
        Step::run(testbed, "add three and rebalance", |testbed| {
            testbed.add(ZONES)?;
            testbed.rebalance()
        })?,
        Step::run(testbed, "remove three", |testbed| (0..ZONES).try_for_each(|node| testbed.remove(node)))?,
        Step::run(testbed, "no change", |_| {
            eprintln!("no change for {STEADY:?}");
            std::thread::sleep(STEADY);
            Ok(())
        })?,
        Step::run(testbed, "kill a zone", |testbed| testbed.kill_zone(ZONES - 1))?,
    ])
}

impl Step {
    fn run(
        testbed: &mut Testbed<'_>,
        name: &'static str,
        change: impl FnOnce(&mut Testbed<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let ((_, meta_before), began) = (testbed.meta()?, Instant::now());
        change(testbed)?;
        let changed = began.elapsed();
        let layout = testbed.wait_for("balance", || Layout::even(testbed))?;
        eprintln!("{name}: done after {changed:.0?}, even after {:.0?}: {layout:?}", began.elapsed());
        let time = began..Instant::now();
        Ok(Self { name, time, changed, meta_entries: testbed.meta()?.1 - meta_before, layout })
    }

    fn print(&self, publishes: &[Publish]) {
        let Self { name, time, changed, meta_entries, layout } = self;
        let during = || publishes.iter().filter(|publish| time.contains(&publish.answered));
        let mut millis: Vec<u128> = during().map(|publish| publish.latency.as_millis()).collect();
        millis.sort_unstable();
        let [leaders, replicas] = [bounds(&layout.leaders), bounds(&layout.replicas)]
            .map(|(least, most)| format!("{least} to {most}"));
        println!(
            "| {name} | {} | {} | {} | {leaders} | {replicas} | {meta_entries} | {} | {} | {} | {} |",
            layout.leaders.len(),
            changed.as_secs(),
            (time.end - time.start).as_secs(),
            millis.len(),
            during().filter(|publish| !matches!(publish.response, Response::Stored(_))).count(),
            millis.get(millis.len() / 2).unwrap_or(&0),
            millis.last().unwrap_or(&0),
        );
    }
}
