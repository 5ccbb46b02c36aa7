//! A key-value bucket and an object store. The writers send what the client libraries send, and add message ids so that
//! they can retry.

use anyhow::{Result, ensure};
use async_nats::{Client, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use bytes::Bytes;
use levee_tests::client::api;
use serde_json::json;

use super::writer::{ID_HEADER, Writer, payload, request, sequence};
use crate::history::{Conflict, Moment, Read, Removal};
use crate::route::Session;

/// Few, so that a rush overwrites values which a standby does not have yet.
const KEYS: usize = 3;
const OBJECTS: usize = 2;
const WRONG_LAST_SEQUENCE: u64 = 10071;
const PURGE_FAILED: u64 = 10110;

/// Updates each key by compare-and-set, and reads it back over another connection.
pub(super) async fn overwrite(mut writer: Writer<'_>) -> Result<()> {
    let (load, stream) = (writer.load, writer.stream);
    let mut reader = Session::new(&load.route);
    let mut revisions = [(load.route.moment(load.route.active()), 0); KEYS];
    loop {
        writer.pace().await?;
        let (id, key) = (writer.next_id(), rand::random_range(0..KEYS));
        let subject = format!("$KV.settings.{key}");
        revisions[key] = update(&mut writer, &id, &subject, revisions[key]).await?;
        // The other site may lag, so a get that fails is not repeated there.
        let site = revisions[key].0.site;
        let get = async |client: &Client| {
            let entry =
                client.request(format!("$JS.API.DIRECT.GET.{}.{subject}", stream.stream), "".into()).await?;
            ensure!(matches!(entry.status, None | Some(StatusCode::NOT_FOUND)), "{entry:?}");
            Ok(entry.headers.and_then(|headers| headers.get(ID_HEADER).map(ToString::to_string)))
        };
        if let Ok(found) = reader.attempt(site, stream.account, get).await {
            load.history().reads.push(Read { stream, written: id, found, received: load.route.moment(site) });
        }
    }
}

async fn update(
    writer: &mut Writer<'_>,
    id: &str,
    subject: &str,
    (earlier, revision): (Moment, u64),
) -> Result<(Moment, u64)> {
    let (stream, expected) = (writer.stream, revision.to_string());
    writer.record_write(id, subject, payload(id));
    let attempt = async |client: &Client| {
        let headers = [("Nats-Expected-Last-Subject-Sequence", expected.as_str())];
        let response = request(client, id, subject, &headers, payload(id)).await?;
        ensure!(
            response["error"].is_null() || response["error"]["err_code"] == WRONG_LAST_SEQUENCE,
            "{response}"
        );
        Ok(response)
    };
    let (later, response) = writer.session.retry(stream.account, &format!("putting {id}"), attempt).await?;
    if let Ok(seq) = sequence(&response) {
        writer.record_ack(id, later, Some(seq));
        return Ok((later, seq));
    }
    let what = format!("{id} expected revision {revision} and got {}", response["error"]["description"]);
    writer.load.history().conflicts.push(Conflict { stream, what, earlier, later });
    writer.write(id, subject, &[], payload(id)).await
}

/// Writes the chunks of an object, rolls up its description, and purges the chunks of its former version.
pub(super) async fn replace_objects(mut writer: Writer<'_>) -> Result<()> {
    let mut versions: [Option<[String; 2]>; OBJECTS] = Default::default();
    let chunk_subject = |chunks: &[String; 2]| format!("$O.files.C.{}", chunks[0]);
    loop {
        writer.pace().await?;
        let (object, chunks) = (rand::random_range(0..OBJECTS), [writer.next_id(), writer.next_id()]);
        for id in &chunks {
            writer.write(id, &chunk_subject(&chunks), &[], payload(id)).await?;
        }
        let (id, name) = (writer.next_id(), format!("file{object}"));
        let size: usize = chunks.iter().map(|id| payload(id).len()).sum();
        let info = json!({ "name": name, "bucket": "files", "nuid": chunks[0], "size": size, "chunks": chunks.len() });
        let subject = format!("$O.files.M.{}", URL_SAFE.encode(name));
        if !describe(&mut writer, &id, &subject, info.to_string().into()).await? {
            continue;
        }

        let Some(former) = versions[object].replace(chunks) else { continue };
        former.iter().for_each(|id| writer.amend(id, |write| write.removal = Some(Removal::Requested)));
        let filter = json!({ "filter": chunk_subject(&former) });
        let purge = async |client: &Client| {
            let response = api(client, "STREAM.PURGE.OBJ_files", &filter).await?;
            // After a rollback, the store may list the former version again, and protect its chunks.
            ensure!(
                response["error"].is_null() || response["error"]["err_code"] == PURGE_FAILED,
                "{response}"
            );
            Ok(response["error"].is_null())
        };
        if let (purged, true) = writer.session.retry(writer.stream.account, "purging chunks", purge).await? {
            former
                .iter()
                .for_each(|id| writer.amend(id, |write| write.removal = Some(Removal::Confirmed(purged))));
        }
    }
}

/// Returns false if the store refuses the description because chunks are missing. The checker decides whether their loss was allowed.
async fn describe(writer: &mut Writer<'_>, id: &str, subject: &str, info: Bytes) -> Result<bool> {
    writer.record_write(id, subject, info.clone());
    let attempt = async |client: &Client| {
        let response = request(client, id, subject, &[("Nats-Rollup", "sub")], info.clone()).await?;
        let error = response["error"]["description"].as_str().unwrap_or_default();
        if error.contains("the object is incomplete") { Ok(None) } else { sequence(&response).map(Some) }
    };
    let (ack, seq) =
        writer.session.retry(writer.stream.account, &format!("publishing {id}"), attempt).await?;
    if seq.is_some() {
        writer.record_ack(id, ack, seq);
    }
    Ok(seq.is_some())
}
