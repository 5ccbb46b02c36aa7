//! The notifications of a `Type=notify` service, received as systemd receives them.

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::wait::PATIENCE;
use tokio::net::UnixDatagram;

/// Waits for a notification that starts with `state`.
async fn notified(socket: &UnixDatagram, state: &str) -> Result<String> {
    let mut buffer = [0; 4096];
    loop {
        let received = tokio::time::timeout(PATIENCE, socket.recv(&mut buffer)).await;
        let length = received.with_context(|| format!("waiting for {state}"))??;
        let text = std::str::from_utf8(&buffer[..length])?;
        if text.starts_with(state) {
            return Ok(text.to_owned());
        }
        ensure!(text.starts_with("EXTEND_TIMEOUT_USEC="), "expected {state}, received {text}");
    }
}

fn start(cluster: &mut Cluster) -> Result<UnixDatagram> {
    let path = cluster.dir().join("notify");
    let socket = UnixDatagram::bind(&path)?;
    cluster.start_with(0, &[("NOTIFY_SOCKET", &path.to_string_lossy())])?;
    Ok(socket)
}

#[tokio::test]
async fn readiness_reloads_and_lame_duck_mode_are_reported() -> Result<()> {
    let extra = "lame_duck_duration: 30s\nlame_duck_grace_period: 1s\nping_max: 2".to_owned();
    let mut cluster = Cluster::with(Setup { started: 0, extra, ..Setup::default() }).await?;
    let socket = start(&mut cluster)?;

    notified(&socket, "READY=1").await?;
    cluster.node(0).logs("the start", PATIENCE, "Server is ready").await?;

    cluster.reload(0, &[("ping_max: 2", "ping_max: 3")], "Reloaded server configuration").await?;
    ensure!(notified(&socket, "RELOADING=1").await?.contains("\nMONOTONIC_USEC="));
    ensure!(!notified(&socket, "READY=1").await?.contains("failed"));

    cluster.reload(0, &[("ping_max: 3", "bogus: 3")], "Failed to reload").await?;
    notified(&socket, "RELOADING=1").await?;
    ensure!(notified(&socket, "READY=1").await?.contains("the last reload failed"));

    cluster.lame_duck(0)?;
    ensure!(notified(&socket, "STOPPING=1").await?.contains("\nEXTEND_TIMEOUT_USEC=90000000\n"));
    ensure!(cluster.ended(0).await?.success());
    Ok(())
}

#[tokio::test]
async fn a_start_that_takes_long_extends_its_timeout() -> Result<()> {
    let mut cluster = Cluster::three().await?;
    cluster.kill_all(|| {})?;

    // It recovers its store, and then waits two seconds for the others.
    let socket = start(&mut cluster)?;

    ensure!(notified(&socket, "EXTEND_TIMEOUT_USEC=90000000").await?.contains("STATUS=Starting: "));
    notified(&socket, "READY=1").await?;
    cluster.stop(0).await?;
    notified(&socket, "STOPPING=1").await.map(drop)
}
