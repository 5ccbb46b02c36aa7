//! The link to an origin in another site. The origin streams its messages ahead, and each fetch takes the
//! next update.

use std::sync::Weak;

use futures::future::BoxFuture;
use levee_broker_core::mirror::terms;
use levee_protocol::api::site::Lag;
use levee_protocol::api::{StreamSource, StreamSourceInfo};
use levee_protocol::ids::AccountName;
use levee_protocol::mirror::{FetchAnswer, FetchRequest};
use levee_replica::stream::StreamHost;

use crate::mirror::feed::{Failed, Feed, RemoteOrigin};
use crate::mirror::link::{Link, unreachable};

pub(super) struct Remote {
    host: Weak<StreamHost>,
    origin: RemoteOrigin,
    /// The open feed, and the sequence at which its next update starts.
    feed: tokio::sync::Mutex<Option<(Feed, u64)>>,
}

impl Remote {
    pub(super) fn new(
        host: Weak<StreamHost>,
        site: &str,
        account: &AccountName,
        source: &StreamSource,
    ) -> Self {
        Self { host, origin: RemoteOrigin::new(site, account, source), feed: None.into() }
    }

    async fn next(&self, request: FetchRequest) -> Result<FetchAnswer, Failed> {
        let reader = request.reader.clone().unwrap_or_default();
        let mut open = self.feed.lock().await;
        // After a failure the reader rewinds to its stored position, and the feed may be ahead of that.
        let continues =
            |next: u64| next == request.from && request.witness == 0 && request.until == 0 && !reader.leaves;
        let mut feed = match open.take().filter(|(_, next)| continues(*next)) {
            Some((mut feed, _)) => {
                feed.report(&reader).await;
                feed
            }
            None => {
                let host = self.host.upgrade().ok_or(None)?;
                self.origin.subscribe(&host.server, request, None).await?
            }
        };
        let answer = feed.next().await?.answer;
        if !reader.leaves && terms::report_in(&answer).is_none() {
            *open = Some((feed, answer.through.saturating_add(1).max(answer.from)));
        }
        Ok(answer)
    }
}

impl Link for Remote {
    fn fetch(&self, request: FetchRequest) -> BoxFuture<'_, FetchAnswer> {
        Box::pin(async move {
            let failed =
                |failed: Failed| failed.map_or_else(unreachable, |error| FetchAnswer::refused(&error));
            self.next(request).await.unwrap_or_else(failed)
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { *self.feed.lock().await = None })
    }

    fn waits_in_rpc(&self) -> bool {
        false
    }

    fn lag(&self, info: &StreamSourceInfo) -> Option<Lag> {
        Some(self.origin.lag(info))
    }
}
