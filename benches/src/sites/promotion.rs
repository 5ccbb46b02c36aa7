//! The origin site is killed, and many mirrors become writable.

use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::{Value, json};

use super::testbed::{self, Testbed};
use crate::client::Client;
use crate::servers::Side;
use crate::setup::{self, Storage};

/// The time from the start of the promotion until each stream has acknowledged a publish.
///
/// Levee runs `levee site promote`. For nats-server, one client updates the streams one after the other.
pub fn run(testbed: &Testbed, side: Side, streams: usize) -> anyhow::Result<Duration> {
    let (east, west) = (testbed.east(side)?, testbed.west(side)?);
    // Each stream's only subject is its name.
    let names: Vec<String> = (0..streams).map(|number| format!("S{number}")).collect();
    let mut client = Client::connect(east.address(0))?;
    setup::api(&mut client, "STREAM.DELETE.READY", &Value::Null)?;
    for name in &names {
        setup::create_stream_called(&east, name, &[name], Storage::File, json!({}))?;
        testbed::publish_one(&mut client, name)?;
    }
    if side == Side::Levee {
        testbed.site_command(&west, "protect")?;
    } else {
        names.iter().try_for_each(|name| testbed::create_mirror(&west, name, &json!({})))?;
    }
    names.iter().try_for_each(|name| testbed::wait_for_seq(&west, name, 1))?;
    drop(east);

    let mut client = Client::connect(west.address(0))?;
    let begin = Instant::now();
    if side == Side::Levee {
        testbed.site_command(&west, "promote")?;
    } else {
        names.iter().try_for_each(|name| remove_mirror(&mut client, name))?;
    }
    names.iter().try_for_each(|name| testbed::publish_one(&mut client, name))?;
    Ok(begin.elapsed())
}

fn remove_mirror(client: &mut Client, stream: &str) -> anyhow::Result<()> {
    let mut config = setup::api(client, &format!("STREAM.INFO.{stream}"), &Value::Null)?["config"].take();
    config.as_object_mut().context("stream info has no configuration")?.remove("mirror");
    config["subjects"] = json!([stream]);
    setup::api(client, &format!("STREAM.UPDATE.{stream}"), &config).map(drop)
}
