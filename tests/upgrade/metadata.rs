//! The releases accepted any `levee.` key on a stream. Such a stream keeps working, although a new one is refused.

use anyhow::{Result, ensure};
use levee_tests::client::{api, api_ok};
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::program::Program;
use serde_json::json;

use crate::{Release, replace};

#[tokio::test]
async fn a_stored_stream_keeps_its_mistyped_key() -> Result<()> {
    let old = Release::SECOND.program()?;
    let mut cluster = Cluster::with(Setup { program: Some(old), ..Setup::default() }).await?;
    let mut config = json!({ "name": "S", "metadata": { "levee.sync-site": "west" } });
    api_ok(&cluster.client(0).await?, "STREAM.CREATE.S", &config).await?;

    replace(&mut cluster, 0, &Program::subject()?).await?;

    let client = cluster.client(0).await?;
    api_ok(&client, "STREAM.CREATE.S", &config).await?;
    config["max_msgs"] = 10.into();
    let updated = api_ok(&client, "STREAM.UPDATE.S", &config).await?;
    ensure!(updated["config"]["metadata"]["levee.sync-site"] == "west", "{updated}");
    config["name"] = "T".into();
    let refused = api(&client, "STREAM.CREATE.T", &config).await?;
    ensure!(refused["error"]["err_code"] == 10052, "{refused}");
    Ok(())
}
