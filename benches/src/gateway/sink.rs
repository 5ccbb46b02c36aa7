//! A webhook receiver that responds at once and records which events it has.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use tokio::net::{TcpListener, TcpStream};

use super::PATIENCE;
use super::http::{self, Connection};

/// The path of the trigger that matches. A request for any other fails the run.
pub(super) const MATCHING: &str = "/matching";

/// Serves until its runtime ends.
#[derive(Clone)]
pub(super) struct Sink {
    pub(super) url: String,
    received: Arc<Mutex<Received>>,
}

#[derive(Default)]
struct Received {
    ids: HashSet<u64>,
    failure: Option<anyhow::Error>,
}

impl Sink {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let sink = Self { url: format!("http://{}", listener.local_addr()?), received: Arc::default() };
        tokio::spawn(sink.clone().accept(listener));
        Ok(sink)
    }

    /// The events so far. An event that is delivered again counts once.
    pub(super) fn count(&self) -> u64 {
        self.received().ids.len() as u64
    }

    /// Waits until it has exactly the ids below `events`.
    pub(super) async fn wait_for(&self, events: u64) -> anyhow::Result<Instant> {
        let (mut count, mut changed_at) = (0, Instant::now());
        while count < events {
            tokio::time::sleep(Duration::from_millis(2)).await;
            self.received().failure.take().map_or(Ok(()), Err).context("the sink failed")?;
            if self.count() > count {
                (count, changed_at) = (self.count(), Instant::now());
            }
            ensure!(changed_at.elapsed() < PATIENCE, "delivery stopped after {count} of {events} events");
        }
        ensure!(self.received().ids.iter().all(|id| *id < events), "the sink got an event that was not sent");
        Ok(changed_at)
    }

    async fn accept(self, listener: TcpListener) {
        loop {
            let (stream, sink) = match listener.accept().await {
                Ok((stream, _)) => (stream, self.clone()),
                Err(error) => return self.fail(error.into()),
            };
            tokio::spawn(async move { sink.serve(stream).await.unwrap_or_else(|error| sink.fail(error)) });
        }
    }

    async fn serve(&self, stream: TcpStream) -> anyhow::Result<()> {
        let mut connection = Connection::new(stream)?;
        while let Some(id) = connection.request(event_id).await? {
            self.received().ids.insert(id);
            connection.write(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
        }
        Ok(())
    }

    fn fail(&self, error: anyhow::Error) {
        self.received().failure.get_or_insert(error);
    }

    fn received(&self) -> MutexGuard<'_, Received> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn event_id(request: &httparse::Request<'_, '_>) -> anyhow::Result<u64> {
    ensure!(request.path == Some(MATCHING), "a trigger delivered an event that does not match its filter");
    http::leading_number(http::header(request.headers, "ce-id").context("a delivery without ce-id")?)
}
