//! Runs the code of `levee backup create` and `levee backup restore`, with the simulated object store as the repository.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use levee_backup::{Cluster, Error, Key, Progress, Repository, Transport, create, restore};
use levee_protocol::api::call;
use levee_tier::Files;

use crate::bucket::Bucket;
use crate::connection::{Client, PAYLOAD_BYTES_MAX};
use crate::host::Site;
use crate::world::{PATIENCE, World};

/// The default of `--timeout`.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Backs up all streams of a site.
pub(super) async fn create(world: &Arc<World>, site: Site) -> Result<(), String> {
    let options = create::Options { no_resources: true, ..create::Options::default() };
    let created = async {
        let (repository, cluster) = open(world, site, &world.bucket, PATIENCE).await?;
        create::run(&repository, &cluster, &options, &**world).await
    };
    let summary = created.await.map_err(|error| format!("the backup fails: {error}"))?;
    if summary.left_out.is_empty() {
        Ok(())
    } else {
        Err(format!("the backup leaves out {:?}", summary.left_out))
    }
}

/// Replaces streams by those of the latest backup.
pub(super) async fn restore(world: &Arc<World>, site: Site, streams: Vec<String>) -> Result<(), String> {
    let options = restore::Options {
        streams,
        overwrite: true,
        // The harder case for readers and standbys.
        no_gap: true,
        yes: true,
        no_resources: true,
        ..restore::Options::default()
    };
    let restored = async {
        let (repository, cluster) = open(world, site, &world.bucket, PATIENCE).await?;
        restore::run(&repository, &cluster, &options, &**world).await
    };
    let report = restored.await.map_err(|error| format!("the restore fails: {error}"))?;
    if report.left_out.is_empty() {
        Ok(())
    } else {
        Err(format!("the restore leaves out {:?}", report.left_out))
    }
}

/// The repository in `bucket`, and a site whose streams are left out after `wait`.
pub(crate) async fn open(
    world: &Arc<World>,
    site: Site,
    bucket: &Bucket,
    wait: Duration,
) -> Result<(Repository, Cluster), Error> {
    let (files, key) = (Files::with_store(Arc::new(bucket.clone())), Key::new(&[b'k'; 32])?);
    let repository = Repository::with_files(files, bucket.to_string(), key, None).await?;
    let (client, prefix) = (Arc::new(Client::of(world, site)), call::DEFAULT_PREFIX.to_owned());
    Ok((repository, Cluster::over(client, prefix, wait).await?))
}

impl Transport for Client {
    fn request(&self, subject: String, payload: Bytes) -> BoxFuture<'_, Result<Bytes, levee_client::Error>> {
        Box::pin(async move {
            self.world.trace.note(format_args!("the backup command requests {subject}"));
            match Self::request(self, subject.as_bytes(), "", &payload, TIMEOUT).await {
                Some(response) if response.header.starts_with(b"NATS/1.0 503") => {
                    Err(levee_client::Error::NoResponders)
                }
                Some(response) => Ok(response.payload),
                None => Err(levee_client::Error::TimedOut { needs_system_account: false }),
            }
        })
    }

    fn max_payload(&self) -> usize {
        PAYLOAD_BYTES_MAX
    }

    fn is_connected(&self) -> bool {
        true
    }

    fn connections(&self) -> u64 {
        1
    }
}

impl Progress for World {
    fn expect(&self, _: u64) {}

    fn advance(&self, _: u64) {}

    fn note(&self, text: &str) {
        self.trace.note(format_args!("the backup command notes: {text}"));
    }
}
