//! The UDP proxy of the harness. If it injected no faults, the tests that rely on it would pass without proving anything.

use std::time::{Duration, Instant};

use anyhow::Result;
use levee_tests::sites::{Faults, Proxy};
use levee_tests::wait::PATIENCE;
use tokio::net::UdpSocket;
use tokio::time::timeout;

#[tokio::test]
async fn the_proxy_delays_duplicates_and_cuts_in_both_directions() -> Result<()> {
    let (dialer, target) = (UdpSocket::bind("127.0.0.1:0").await?, UdpSocket::bind("127.0.0.1:0").await?);
    let proxy = Proxy::default();
    dialer.connect(proxy.forward(target.local_addr()?)?).await?;
    let delay = Duration::from_millis(30);
    proxy.set(Faults { delay, duplication: 1.0, ..Faults::default() });
    let mut byte = [0];

    let begin = Instant::now();
    dialer.send(&[1]).await?;
    let (_, source) = timeout(PATIENCE, target.recv_from(&mut byte)).await??;
    timeout(PATIENCE, target.recv(&mut byte)).await??;
    target.send_to(&[2], source).await?;
    for _ in 0..2 {
        timeout(PATIENCE, dialer.recv(&mut byte)).await??;
        assert_eq!(byte, [2]);
    }
    assert!(begin.elapsed() >= 2 * delay);

    proxy.cut();
    dialer.send(&[3]).await?;
    target.send_to(&[4], source).await?;
    assert!(timeout(5 * delay, target.recv(&mut byte)).await.is_err());
    assert!(dialer.try_recv(&mut byte).is_err());

    proxy.heal();
    dialer.send(&[5]).await?;
    timeout(PATIENCE, target.recv(&mut byte)).await??;
    Ok(())
}
