//! Lists that take several pages.

use levee_protocol::api::{Call, ConsumerInfo, NamesRequest, StreamConfig, StreamInfo, call, code};
use levee_protocol::topic::partition_name;

use crate::{Client, Error};

/// One response to a list request.
pub(crate) struct Page<T> {
    pub(crate) total: usize,
    pub(crate) items: Vec<T>,
    /// The names of the items that did not respond.
    pub(crate) missing: Vec<String>,
}

impl Client {
    /// The names of all streams, or of those whose subjects overlap `subject`.
    pub async fn stream_names(&self, subject: Option<&str>) -> Result<Vec<String>, Error> {
        let subject = subject.unwrap_or_default();
        let request = |page| call::stream_names(&NamesRequest { subject: subject.to_owned(), ..page });
        self.list(request, |names| Ok(Page { total: names.total, items: names.streams, missing: Vec::new() }))
            .await
    }

    /// All streams. Fails if one of them has no leader.
    pub async fn streams(&self) -> Result<Vec<StreamInfo>, Error> {
        self.list(
            |page| call::stream_list(&page),
            |list| Ok(Page { total: list.total, items: list.streams, missing: list.missing }),
        )
        .await
    }

    /// The existing partitions of the stream that has this configuration, by index. None if it is a plain stream.
    pub async fn partitions(&self, config: &StreamConfig) -> Result<Vec<StreamInfo>, Error> {
        let (partitions, unreached) = self.reachable_partitions(config).await?;
        if unreached.is_empty() { Ok(partitions) } else { Err(Error::Incomplete(unreached)) }
    }

    /// Those of [`Self::partitions`] that respond, and the names of the others.
    pub async fn reachable_partitions(
        &self,
        config: &StreamConfig,
    ) -> Result<(Vec<StreamInfo>, Vec<String>), Error> {
        let (mut partitions, mut unreached) = (Vec::new(), Vec::new());
        for index in (0..config.partition_count()).filter(|_| config.partition_count() > 1) {
            let name = partition_name(config.whole_name(), index);
            match self.find(call::stream_info(&name)).await {
                Err(error) if error.has_code(code::STREAM_OFFLINE) || error.has_code(code::NOT_AVAILABLE) => {
                    unreached.push(name)
                }
                info => partitions.extend(info?),
            }
        }
        Ok((partitions, unreached))
    }

    /// All consumers of a stream, sorted by name. Fails if one of them has no leader.
    pub async fn consumers(&self, stream: &str) -> Result<Vec<ConsumerInfo>, Error> {
        let listed = self.list(
            |page| call::consumer_list(stream, &page),
            |list| Ok(Page { total: list.total, items: list.consumers, missing: list.missing }),
        );
        let mut consumers = listed.await?;
        consumers.sort_by(|one, other| one.name.cmp(&other.name));
        // A consumer that is created meanwhile moves another one to the next page.
        consumers.dedup_by(|one, other| one.name == other.name);
        Ok(consumers)
    }

    pub(crate) async fn list<R, T>(
        &self,
        request: impl Fn(NamesRequest) -> Call<R>,
        read: impl Fn(R) -> Result<Page<T>, Error>,
    ) -> Result<Vec<T>, Error> {
        let mut all = Vec::new();
        loop {
            let next = request(NamesRequest { offset: all.len() as i64, ..NamesRequest::default() });
            let response = self.call(next).await?;
            let Page { total, items, missing } = read(response)?;
            if !missing.is_empty() {
                return Err(Error::Incomplete(missing));
            }
            let is_last = items.is_empty() || all.len() + items.len() >= total;
            all.extend(items);
            if is_last {
                return Ok(all);
            }
        }
    }
}
