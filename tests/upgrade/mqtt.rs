//! A shared subscription whose members are on servers of both releases.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use futures::future::select_all;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::mqtt::{Connection, Outgoing, PUBACK, Publish, Qos, text};
use levee_tests::ports::Port;
use levee_tests::program::Program;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{release, upgrade};

use crate::replace;

const TOPIC: &str = "jobs";
const JOBS_PER_STAGE: u16 = 12;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;

#[tokio::test(flavor = "multi_thread")]
async fn a_group_gets_every_message_through_an_upgrade_a_rollback_and_finalizing() -> Result<()> {
    let (old, new) = (release::program()?, Program::subject()?);
    let ports = [Port::take()?, Port::take()?, Port::take()?];
    let servers = ports.each_ref().map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port.number())));
    let single =
        servers.iter().map(|server| format!("mqtt {{ listen: \"{server}\", ack_wait: \"2s\" }}")).collect();
    let mut cluster =
        Cluster::with(Setup { nodes: 3, single, program: Some(old.clone()), ..Setup::steady() }).await?;
    for mut member in connect_members(&servers).await? {
        member.send(SUBSCRIBE, &[&[0, 1], &text(&format!("$share/workers/{TOPIC}")), &[1]]).await?;
        ensure!(member.expect(SUBACK).await?[..] == [0, 1, 1]);
    }

    for (stage, (index, program)) in
        [(0, &new), (1, &new), (2, &new), (1, &old), (1, &new)].into_iter().enumerate()
    {
        let queued = publish(servers[index], &format!("queued{stage}")).await?;
        replace(&mut cluster, index, program).await?;

        let mut members = connect_members(&servers).await?;
        receive(&mut members, queued).await?;
        // The member on the replaced server must be able to serve the group alone.
        let mut alone = [members.swap_remove(index)];
        drop(members);
        receive(&mut alone, publish(servers[index], &format!("live{stage}")).await?).await?;
    }

    let mut members = connect_members(&servers).await?;
    let mut unacknowledged = publish(servers[0], "before").await?;
    upgrade::finalize(&cluster.node(0).url()).await?;
    unacknowledged.extend(publish(servers[1], "during").await?);
    receive(&mut members, unacknowledged).await?;
    receive(&mut members, publish(servers[2], "after").await?).await
}

async fn connect(server: SocketAddr, client_id: &str) -> Result<Connection> {
    wait_until(client_id, PATIENCE, async || Connection::open(server, client_id).await.map(Some)).await
}

/// A member with a persistent session on each server.
async fn connect_members(servers: &[SocketAddr]) -> Result<Vec<Connection>> {
    let mut members = Vec::new();
    for (index, server) in servers.iter().enumerate() {
        members.push(connect(*server, &format!("member{index}")).await?);
    }
    Ok(members)
}

/// Returns the payloads.
async fn publish(server: SocketAddr, stage: &str) -> Result<BTreeSet<String>> {
    let (mut publisher, mut jobs) = (connect(server, "publisher").await?, BTreeSet::new());
    for id in 1..=JOBS_PER_STAGE {
        let job = format!("{stage}-{id}");
        Outgoing::new(TOPIC, Qos::AtLeastOnce, id, &job).send(&mut publisher).await?;
        jobs.insert(job);
    }
    Ok(jobs)
}

/// Acknowledges what arrives until no job is missing. A restart may repeat jobs.
async fn receive(members: &mut [Connection], mut missing: BTreeSet<String>) -> Result<()> {
    while !missing.is_empty() {
        let reads = select_all(members.iter_mut().map(|member| Box::pin(member.read())));
        let next = tokio::time::timeout(PATIENCE, reads).await.map(|(read, index, _)| (read, index));
        let (read, index) = next.with_context(|| format!("no member gets {missing:?}"))?;
        let (kind, body) = read?;
        let job = Publish::parse(kind, body)?;
        members[index].send(PUBACK, &[&job.id.to_be_bytes()]).await?;
        missing.remove(&job.payload);
    }
    Ok(())
}
