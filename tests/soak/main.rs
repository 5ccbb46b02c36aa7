//! The soak: one application uses all features at once on two sites, through faults and operations from a seed. One checker
//! judges what its clients saw. `tests/README.md` has the variables, and the table of features against faults.

mod application;
mod audit;
mod checker;
mod deployment;
mod history;
mod load;
mod operator;
mod resources;
mod route;
mod schedule;
mod sockets;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use levee_tests::release;
use levee_tests::sites::Side;
use levee_tests::webhook::Webhook;
use levee_tests::{network, skip};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::application::Application;
use crate::deployment::{Deployment, STEADY};
use crate::load::Load;
use crate::operator::Operator;
use crate::resources::Monitor;
use crate::route::Route;
use crate::schedule::Schedule;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_short_run_loses_nothing() -> Result<()> {
    const NAME: &str = "a_short_run_loses_nothing";
    if !network::is_within() {
        match network::unavailable() {
            None => return network::run_within(NAME),
            Some(why) => skip::unprivileged("the network and disk faults of the soak", &why)?,
        }
    }
    let faults = Some("kill,switchover,zero-loss-promotion".to_owned());
    run(&Options { seed: 2, length: Duration::ZERO, faults, upgrades: false }).await
}

#[tokio::test]
#[ignore = "takes half an hour: deploy/test --soak"]
async fn a_long_run_loses_nothing_and_leaks_nothing() -> Result<()> {
    if !network::is_within() {
        match network::unavailable() {
            None => return network::run_within_uncaptured("a_long_run_loses_nothing_and_leaks_nothing"),
            Some(why) => skip::unprivileged("the network and disk faults of the soak", &why)?,
        }
    }
    let seed = variable("LEVEE_SOAK_SEED", rand::random())?;
    let length = Duration::from_secs(variable("LEVEE_SOAK_SECONDS", 1800)?);
    run(&Options { seed, length, faults: std::env::var("LEVEE_SOAK_FAULTS").ok(), upgrades: seed % 2 == 1 })
        .await
}

struct Options {
    seed: u64,
    /// A run lasts longer if it needs to, until each of its faults has occurred.
    length: Duration,
    faults: Option<String>,
    /// Whether the run begins with a rolling upgrade from the latest release.
    upgrades: bool,
}

async fn run(options: &Options) -> Result<()> {
    let faults =
        options.faults.as_ref().map(|names| format!(" LEVEE_SOAK_FAULTS={names}")).unwrap_or_default();
    let repeat =
        format!("LEVEE_SOAK_SEED={} LEVEE_SOAK_SECONDS={}{faults}", options.seed, options.length.as_secs());
    println!("{repeat}");

    let mut summary = Vec::new();
    let result = Box::pin(soak(options, &mut summary)).await;

    // The servers are gone by now, so this follows the ends of their logs.
    println!("\nSoak {}: {repeat}", if result.is_ok() { "passed" } else { "FAILED" });
    summary.iter().for_each(|line| println!("  {line}"));
    result
}

async fn soak(options: &Options, summary: &mut Vec<String>) -> Result<()> {
    let mut random = StdRng::seed_from_u64(options.seed);
    let mut schedule = Schedule::new(StdRng::from_rng(&mut random), options.faults.as_deref())?;
    let release = options.upgrades.then(release::program).transpose()?;
    let (application, route) = (Application::new(&mut random), Route::new());
    println!("times are seconds since {}", time::OffsetDateTime::now_utc());
    let sites = Deployment::start(&route, release.as_ref(), &mut random).await?;
    println!("stores and logs are in {} and beside it", sites[Side::East].cluster.dir().display());
    let sockets = sockets::Sockets::of(&sites[Side::East].cluster)?;
    let (webhook, load) = (Webhook::bind(&sites.hub)?, Load::new(&route));
    application.deploy(&route, &webhook.url()?).await?;
    let mut operator = Operator::new(sites, application.clone(), route.clone(), load.clone(), random);
    operator.protect().await?;

    let mut monitor = None;
    let operate = async {
        operator.extend_application().await?;
        if options.upgrades {
            operator.upgrade().await?;
        }
        let steady = operator.sites[Side::East].cluster.node(STEADY);
        let monitor = monitor.insert(Monitor::start(steady)?);
        disturb(&mut operator, &mut schedule, monitor, options.length).await?;
        operator.finish().await
    };
    let ran = tokio::select! {
        ended = operate => ended,
        failed = load.run(application, webhook) => failed,
    };
    summary.extend([format!("faults: {schedule}"), format!("load: {}", operator.progress())]);
    let trends: Vec<_> = monitor.iter().flat_map(Monitor::trends).collect();
    summary.extend(trends.iter().map(ToString::to_string));
    ran?;
    summary.push(sockets::are_released(&operator.sites[Side::East].cluster, &sockets).await?);
    trends.iter().try_for_each(resources::Trend::check)
}

/// Runs one round after another, and stops at the first violation.
async fn disturb(
    operator: &mut Operator,
    schedule: &mut Schedule,
    monitor: &Monitor,
    length: Duration,
) -> Result<()> {
    let (began, mut reported) = (Instant::now(), Instant::now());
    while began.elapsed() < length || !schedule.has_drawn_all() {
        operator.round(schedule.draw()).await?;
        if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            operator.say(format_args!("{}; {}", operator.progress(), monitor.latest()));
        }
    }
    Ok(())
}

fn variable(name: &str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |text| text.parse().with_context(|| format!("{name}={text}")))
}
