//! Clients of a leaf that use the hub's streams and buckets without naming its domain.

use anyhow::{Context as _, Result, anyhow, ensure};
use async_nats::jetstream::consumer::{pull, push};
use async_nats::jetstream::{self, kv, object_store};
use async_nats::{Client, ConnectOptions};
use futures::{StreamExt as _, TryStreamExt as _};
use levee_tests::archive::{backup, restore};
use levee_tests::client::{api_ok, interest_spread, take_within};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip_without, tools};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use crate::mirrors::{create, has, origin};
use crate::side::Kind::{Levee, Nats};
use crate::side::{Options, Side, linked, spread};

const DEFAULT_DOMAIN: &str = "default_js_domain { '$G': hub }";
const SHARED: &str = "default_js_domain { '$G': '' }";

/// A leaf whose file has these lines and no `jetstream` block. It is not started.
async fn without_block(hub: &Side, program: Option<Program>, lines: &str) -> Result<Cluster> {
    let extra = format!("leafnodes {{ {} }}\n{lines}", Options::remote(&hub.urls("nats://"), "").leafnodes);
    let leaf = Cluster::with(Setup { started: 0, extra, program, ..Setup::default() }).await?;
    leaf.remove_jetstream_block(0)?;
    Ok(leaf)
}

/// Starts a leaf, and returns a client once it is linked.
async fn start(leaf: &mut Cluster, hub: &Side) -> Result<Client> {
    leaf.start(0)?;
    let client =
        wait_until("the leaf has started", PATIENCE, async || leaf.client(0).await.map(Some)).await?;
    interest_spread(&[client.clone(), hub.client().clone()]).await?;
    Ok(client)
}

async fn use_a_bucket(client: &Client, hub: &Side) -> Result<()> {
    let context = jetstream::new(client.clone());
    let bucket =
        context.create_key_value(kv::Config { bucket: "B".into(), history: 5, ..Default::default() }).await?;
    interest_spread(&[client.clone(), hub.client().clone()]).await?;
    let mut watch = bucket.watch("k").await?;
    let revision = bucket.create("k", "1".into()).await?;
    bucket.update("k", "2".into(), revision).await?;
    ensure!(bucket.update("k", "stale".into(), revision).await.is_err());
    bucket.put("gone", "3".into()).await?;
    bucket.delete("gone").await?;
    bucket.purge("gone").await?;

    ensure!(bucket.get("k").await?.context("no value")? == "2");
    ensure!(timeout(PATIENCE, watch.next()).await?.context("no update")??.value == "1");
    ensure!(bucket.history("k").await?.count().await == 2);
    ensure!(bucket.keys().await?.try_collect::<Vec<_>>().await? == ["k"]);
    has(hub, "KV_B", 3).await?;
    Ok(context.delete_key_value("B").await.map(drop)?)
}

async fn use_an_object_store(client: &Client, hub: &Side) -> Result<()> {
    let context = jetstream::new(client.clone());
    let store = context
        .create_object_store(object_store::Config { bucket: "O".into(), ..Default::default() })
        .await?;
    interest_spread(&[client.clone(), hub.client().clone()]).await?;
    // Reading it takes flow control.
    let (written, mut read) = (vec![7; 3 << 20], Vec::new());
    store.put("file", &mut &written[..]).await?;
    timeout(PATIENCE, store.get("file").await?.read_to_end(&mut read)).await??;
    ensure!(read == written);
    store.delete("file").await?;
    Ok(context.delete_object_store("O").await?)
}

async fn use_a_stream(client: &Client, hub: &Side) -> Result<()> {
    let context = jetstream::new(client.clone());
    api_ok(client, "STREAM.CREATE.S", &json!({ "name": "S", "allow_direct": true })).await?;
    interest_spread(&[client.clone(), hub.client().clone()]).await?;
    context.publish("S", "1".into()).await?.await?;
    let stream = context.get_stream("S").await?;
    ensure!(stream.direct_get(1).await?.payload == "1" && stream.get_raw_message(1).await?.payload == "1");
    let pulled = stream.create_consumer(pull::Config::default()).await?;
    let pushed = push::Config { deliver_subject: client.new_inbox(), ..Default::default() };
    let mut pushed = stream.create_consumer(pushed).await?.messages().await?;
    let pushed = timeout(PATIENCE, pushed.next()).await?.context("no delivery")??;
    for message in take_within(&pulled, 1, PATIENCE).await?.iter().chain([&pushed]) {
        message.double_ack().await.map_err(|error| anyhow!("{error}"))?;
    }
    ensure!(api_ok(client, "INFO", &Value::Null).await?["domain"] == "hub");

    let saved = backup(client, "S", &json!({})).await?;
    context.delete_stream("S").await?;
    let request = json!({ "config": saved.config, "state": saved.state });
    let restored = restore(client, &request, &saved.archive, 64 << 10).await?;
    ensure!(restored.get("error").is_none(), "{restored}");
    has(hub, "S", 1).await?;
    Ok(context.delete_stream("S").await.map(drop)?)
}

async fn use_everything(client: &Client, hub: &Side) -> Result<()> {
    use_a_bucket(client, hub).await.context("the bucket")?;
    use_an_object_store(client, hub).await.context("the object store")?;
    use_a_stream(client, hub).await.context("the stream")
}

#[tokio::test]
async fn every_kind_of_request_follows_the_default_domain() -> Result<()> {
    skip_without!(nats_server);
    for (hub, leaf) in [(Levee(1), tools::nats_server()), (Nats(1), None), (Levee(1), None)] {
        let case = format!("{leaf:?} as a leaf of {hub:?}");
        let hub = Side::start("hub", hub, Options::default()).await?;
        let mut leaf = without_block(&hub, leaf, DEFAULT_DOMAIN).await?;
        let client = start(&mut leaf, &hub).await?;

        use_everything(&client, &hub).await.context(case)?;
    }
    Ok(())
}

#[tokio::test]
async fn an_account_without_jetstream_uses_its_default_domain() -> Result<()> {
    skip_without!(nats_server);
    let hub = Side::start("hub", Nats(1), Options::default()).await?;
    let extra = "accounts { OWN { jetstream: enabled, users: [{ user: own }] }, THIN { users: [{ user: thin, password: pw }] } }
        no_auth_user: own
        default_js_domain { THIN: hub }";
    let options =
        Options { extra: extra.to_owned(), ..Options::remote(&hub.urls("nats://"), "account: THIN") };
    let leaf = Side::start("edge", Levee(1), options).await?;
    let thin = ConnectOptions::with_user_and_password("thin".into(), "pw".into());
    let thin = thin.connect(leaf.cluster.node(0).url()).await?;
    interest_spread(&[thin.clone(), hub.client().clone()]).await?;

    use_everything(&thin, &hub).await?;

    ensure!(api_ok(leaf.client(), "INFO", &Value::Null).await?["domain"] == "edge");
    Ok(())
}

#[tokio::test]
async fn a_leaf_without_the_block_shares_the_jetstream_of_its_hub() -> Result<()> {
    let hub = Side::start("hub", Levee(1), Options::extra(SHARED)).await?;
    let mut leaf = without_block(&hub, None, SHARED).await?;

    let client = start(&mut leaf, &hub).await?;

    ensure!(!client.server_info().jetstream);
    use_a_bucket(&client, &hub).await
}

#[tokio::test]
async fn a_mirror_answers_gets_for_its_origins_name_also_without_the_link() -> Result<()> {
    skip_without!(nats_server);
    for kind in [Nats(1), Levee(1), Levee(3)] {
        let (mut hub, leaf) = linked(Levee(1), kind).await?;
        create(&hub, json!({ "name": "KV_B", "subjects": ["$KV.B.>"], "allow_direct": true })).await?;
        hub.client().request("$KV.B.k", "v".into()).await?;
        create(&leaf, json!({ "name": "KV_COPY", "mirror": origin(&hub, "KV_B"), "allow_direct": true, "mirror_direct": true }))
            .await?;
        has(&leaf, "KV_COPY", 1).await?;
        spread(&[&hub, &leaf]).await?;
        let answers = async |client: &Client, prefix: &str, stream: &str| {
            wait_until(&format!("{stream} answers on {prefix} with {kind:?}"), PATIENCE, async || {
                let response = client.request(format!("{prefix}.DIRECT.GET.KV_B.$KV.B.k"), "".into()).await?;
                let name = response.headers.as_ref().and_then(|headers| headers.get("Nats-Stream"));
                ensure!(
                    response.payload == "v" && name.is_some_and(|name| name.as_str() == stream),
                    "{response:?}"
                );
                Ok(Some(()))
            })
            .await
        };

        answers(leaf.client(), "$JS.hub.API", "KV_B").await?;
        answers(hub.client(), "$JS.edge.API", "KV_COPY").await?;
        hub.cluster.kill(0)?;
        for client in &leaf.clients {
            answers(client, "$JS.API", "KV_COPY").await?;
            answers(client, "$JS.edge.API", "KV_COPY").await?;
        }

        if matches!(kind, Levee(_)) {
            create(&leaf, json!({ "name": "KV_B" })).await?;
            let response = leaf.client().request("$JS.API.DIRECT.GET.KV_B.$KV.B.k", "".into()).await;
            ensure!(response.is_err(), "the name belongs to another stream: {response:?}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn each_side_has_its_own_bucket_of_one_name_also_in_the_same_domain() -> Result<()> {
    let (hub, edge) = linked(Levee(1), Levee(1)).await?;
    let bucket = json!({ "name": "KV_locks", "subjects": ["$KV.locks.>"] });
    create(&hub, bucket.clone()).await?;
    spread(&[&hub, &edge]).await?;
    create(&edge, bucket.clone()).await?;
    let extra = format!("leafnodes {{ {} }}", Options::remote(&hub.urls("nats://"), "").leafnodes);
    let leaf =
        Cluster::with(Setup { extra, jetstream: "domain: hub".to_owned(), ..Setup::default() }).await?;
    let client = leaf.client(0).await?;
    interest_spread(&[client.clone(), hub.client().clone()]).await?;

    api_ok(&client, "STREAM.CREATE.KV_locks", &bucket).await?;

    let sequence = jetstream::new(client).publish("$KV.locks.a", "1".into()).await?.await?.sequence;
    let of_hub = api_ok(hub.client(), "STREAM.INFO.KV_locks", &Value::Null).await?;
    ensure!(sequence == 1 && of_hub["state"]["messages"] == 0, "{of_hub}");
    Ok(())
}
