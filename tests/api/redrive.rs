//! `levee redrive` gets through all dead letters, also after being interrupted or killed. Levee only.

use std::collections::BTreeMap;
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::jetstream::AckKind;
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use levee_tests::client::read_all;
use levee_tests::tools::output_with_status;
use levee_tests::wait::{PATIENCE, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::dead_letters::{holds, homes, worker};
use crate::fixture::{Ground, Home, settle, take, take_within};

const LETTERS: u64 = 500;
/// Each dead letter takes three requests, so no machine finishes the redrive before it is interrupted.
const REQUEST_DELAY: Duration = Duration::from_millis(10);

/// Starts a redrive, sends the signal once some dead letters are redriven, and waits for the process to exit.
async fn interrupted(ground: &Ground, dead: &Home, signal: Signal) -> Result<Output> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("nats://{}", listener.local_addr()?);
    let mut redrive = std::pin::pin!(interrupted_at(ground, &url, dead, signal));
    let mut relays = FuturesUnordered::new();
    loop {
        tokio::select! {
            output = &mut redrive => return output,
            accepted = listener.accept() => relays.push(relay_slowly(ground, accepted?.0)),
            Some(_) = relays.next() => {}
        }
    }
}

async fn relay_slowly(ground: &Ground, mut client: TcpStream) -> Result<()> {
    let mut server = TcpStream::connect(ground.cluster.node(0).address()).await?;
    let (mut request, mut response) = (vec![0; 4096], vec![0; 4096]);
    loop {
        tokio::select! {
            read = client.read(&mut request) => {
                let length @ 1.. = read? else { return Ok(()) };
                tokio::time::sleep(REQUEST_DELAY).await;
                server.write_all(&request[..length]).await?;
            }
            read = server.read(&mut response) => {
                let length @ 1.. = read? else { return Ok(()) };
                client.write_all(&response[..length]).await?;
            }
        }
    }
}

async fn interrupted_at(ground: &Ground, url: &str, dead: &Home, signal: Signal) -> Result<Output> {
    let before = dead.messages().await?;
    let child = tokio::process::Command::new(ground.cluster.program().path())
        .args(["redrive", dead.name.as_str(), "--republish", "--server", url])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("start levee redrive")?;
    wait_until("some letters are redriven", PATIENCE, async || {
        Ok((dead.messages().await? + 5 <= before).then_some(()))
    })
    .await?;
    let pid = child.id().context("it ended by itself")?;
    kill_process(Pid::from_raw(i32::try_from(pid)?).context("a process id")?, signal)?;
    tokio::time::timeout(PATIENCE, child.wait_with_output()).await?.context("wait for levee redrive")
}

/// The numbers in `N redriven, N already redriven, N skipped`.
fn tally(printed: &[u8]) -> Result<Vec<u64>> {
    let text = String::from_utf8_lossy(printed);
    let numbers = text.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    ensure!(text.contains(" redriven, "), "no summary: {text:?}");
    Ok(numbers)
}

pub(crate) async fn an_interrupted_redrive_resumes(ground: &Ground) -> Result<()> {
    let Some((home, dead)) = homes(ground, "STOPPED", RetentionPolicy::Limits).await? else { return Ok(()) };
    home.publish_many("a", LETTERS).await?;
    let consumer = home.pull(pull::Config { max_deliver: 1, ..worker(&dead) }).await?;
    while dead.messages().await? < LETTERS {
        for message in take_within(&consumer, 100, Duration::from_secs(1)).await? {
            settle(&message, AckKind::Term).await?;
        }
    }
    holds(&dead, LETTERS).await?;

    let killed = interrupted(ground, &dead, Signal::KILL).await?;
    assert_eq!(killed.status.code(), None, "{killed:?}");
    // The killed process's last delete may still be in flight.
    let mut left = LETTERS;
    while left != dead.messages().await? {
        left = dead.messages().await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!(left < LETTERS && left > 0, "{left} letters are left: nothing was in the middle");

    let stopped = interrupted(ground, &dead, Signal::INT).await?;
    let said = String::from_utf8_lossy(&stopped.stderr).into_owned();
    assert_eq!(stopped.status.code(), Some(1), "{stopped:?}");
    let [published, duplicates, skipped] = tally(&stopped.stdout)?[..] else { panic!("{stopped:?}") };
    assert!(duplicates <= 1 && skipped == 0, "{stopped:?}");
    let now_left = dead.messages().await?;
    assert_eq!(now_left, left - published - duplicates, "it says what it did");
    assert!(now_left > 0, "nothing was in the middle");
    // The dead letter at the reported sequence is deleted, and the next one remains.
    let last_handled = said.split_once("stopped after sequence ").and_then(|(_, rest)| rest.split_once(';'));
    let last_handled: u64 = last_handled.context(said.clone())?.0.parse()?;
    assert!(said.contains("interrupted"), "{said}");
    assert_eq!(dead.stream.get_info().await?.state.first_sequence, last_handled + 1);

    let rest = tokio::process::Command::new(ground.cluster.program().path())
        .args([
            "redrive",
            dead.name.as_str(),
            "--republish",
            "--server",
            ground.cluster.node(0).url().as_str(),
        ])
        .output()
        .await?;
    assert_eq!(rest.status.code(), Some(0), "{rest:?}");
    assert_eq!(tally(&rest.stdout)?, [now_left, 0, 0]);
    assert_eq!(dead.messages().await?, 0);
    let mut times: BTreeMap<String, u64> = BTreeMap::new();
    for message in read_all(&home.client, &home.name).await? {
        *times.entry(message.body).or_default() += 1;
    }
    let expected: BTreeMap<String, u64> = (1..=LETTERS).map(|number| (number.to_string(), 2)).collect();
    assert_eq!(times, expected, "each came back once");
    Ok(())
}

pub(crate) async fn a_dead_letter_that_no_longer_fits_does_not_hold_up_the_others(
    ground: &Ground,
) -> Result<()> {
    let Some((home, dead)) = homes(ground, "LARGE", RetentionPolicy::WorkQueue).await? else { return Ok(()) };
    let max_payload = home.client.max_payload();
    let jobs = [max_payload, 2000, max_payload - 1000, 1].map(|bytes| ".".repeat(bytes));
    let config = pull::Config { max_deliver: 1, ack_wait: PATIENCE, ..worker(&dead) };
    let consumer = home.pull(config).await?;
    for (letters, job) in (1..).zip(&jobs) {
        home.js.publish(home.subject("a"), job.clone().into()).await?.await?;
        settle(&take(&consumer, 1).await?[0], AckKind::Term).await?;
        holds(&dead, letters).await?;
    }
    holds(&home, 0).await?;
    let redrive = async |flags: &[&str]| {
        let mut command = tokio::process::Command::new(ground.cluster.program().path());
        command.args(["redrive", &dead.name, "--server", &ground.cluster.node(0).url()]).args(flags);
        tally(
            output_with_status(&mut command, 3)
                .await?
                .lines()
                .find(|line| line.contains(" redriven, "))
                .context("no summary")?
                .as_bytes(),
        )
    };
    let limit_to = async |max_message_size| {
        home.js.update_stream(Config { max_message_size, ..home.stream.get_info().await?.config }).await?;
        anyhow::Ok(())
    };

    assert_eq!(redrive(&["--dry-run"]).await?, [3, 0, 1]);
    limit_to(2000).await?;
    assert_eq!(redrive(&[]).await?, [1, 0, 3]);
    limit_to(-1).await?;
    assert_eq!(redrive(&[]).await?, [2, 0, 1]);

    for (stream, expected) in [(&home, &[3, 1, 2][..]), (&dead, &[0])] {
        let found = read_all(&home.client, &stream.name).await?;
        let is_equal = found.iter().map(|one| &one.body).eq(expected.iter().map(|job| &jobs[*job]));
        ensure!(is_equal, "{} has other messages", stream.name);
    }
    Ok(())
}
