//! `$JS.API.STREAM.PURGE.*`

use levee_broker_core::stream::{ReadFailed, Reply};
use levee_protocol::api::response::Purged;
use levee_protocol::api::{ApiError, PurgeRequest, envelope};
use levee_protocol::command::StreamCommand;
use levee_replica::stream::Replica;
use levee_runtime::blocking::run_blocking;

use crate::api::context::{ApiResult, Context, non_retryable, removal_failed};

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let request: PurgeRequest = envelope::parse_request(cx.body, cx.strictness())?;
    if request.seq > 0 && request.keep > 0 {
        return Err(ApiError::bad_request());
    }
    let led = cx.local_leader()?;
    let replica = &led.replica;
    let portions = run_blocking(|| replica.read(|machine, _| machine.chunked_purge(&request)));
    let purged = match portions {
        None => purge(cx, replica, request).await?,
        Some(mut portions) => {
            let looked = run_blocking(|| -> Result<(), ReadFailed> {
                while !replica.try_read_messages(|machine, view| portions.scan_step(machine, view))? {}
                Ok(())
            });
            if let Err(error) = looked {
                tracing::error!("stream '{}': {error}", cx.request.stream);
                return Err(ApiError::stream_purge_failed(error));
            }
            let mut purged = 0;
            while let Some(portion) =
                run_blocking(|| replica.read(|machine, view| portions.next(machine, view)))
            {
                match purge(cx, replica, portion).await {
                    Ok(count) => purged += count,
                    Err(_) if purged > 0 => return Err(non_retryable("some of the messages were removed")),
                    Err(error) => return Err(error),
                }
            }
            purged
        }
    };
    Ok(cx.request.endpoint.success(&Purged::count(purged)))
}

/// Proposes one purge command and returns the number of messages removed.
async fn purge(cx: &Context<'_>, replica: &Replica, request: PurgeRequest) -> Result<u64, ApiError> {
    let command = StreamCommand::Purge { now: cx.jetstream.server.clock().now(), request };
    match replica.commit(&command).await {
        Ok(Reply::Purged(purged)) => Ok(purged),
        Ok(Reply::Rejected(error)) => Err(error),
        Err(error) => Err(removal_failed(&error)),
        Ok(_) => Err(ApiError::not_available()),
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::api::endpoints::Endpoint;
    use levee_protocol::ids::AccountName;
    use levee_protocol::record::BlockBuilder;
    use levee_storage::kind::BLOCK;

    use crate::api::tests::ask;
    use crate::testing::{lead, serving};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_long_purge_by_subject_is_many_commands_and_one_answer() {
        let jetstream = serving().await;
        let config = StreamConfig {
            name: "S".into(),
            subjects: vec!["s.*".into()],
            max_msgs: -1,
            ..StreamConfig::default()
        };
        let replica = lead(&jetstream.host, &AccountName::global(), config).await.replica;
        for _ in 0..4 {
            let mut block = BlockBuilder::default();
            for _ in 0..10_000 {
                block.push(b"s.a", b"", b"");
                block.push(b"s.b", b"", b"");
            }
            let block = block.finish(replica.now(jetstream.server.clock()));
            replica.group().propose(BLOCK, block.as_bytes().clone()).await.unwrap();
        }

        for (request, expected) in
            [(r#"{"filter":"s.a"}"#, 40_000), (r#"{"filter":"s.b","keep":5000}"#, 35_000)]
        {
            let applied = replica.group().applied_next();
            let answer = ask(&jetstream, Endpoint::StreamPurge, request).await.unwrap();

            let answer = String::from_utf8(answer).unwrap();
            assert!(answer.contains(&format!("\"purged\":{expected}")), "{answer}");
            assert!(replica.group().applied_next() >= applied + 2, "{request}");
        }
        assert_eq!(replica.read(|machine, _| machine.state().messages), 5000);
    }
}
