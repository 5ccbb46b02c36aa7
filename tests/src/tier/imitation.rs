//! As much of S3 as Levee uses, in memory. It stands for what SeaweedFS cannot: bucket policies, proxies and odd keys.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result, ensure};
use time::OffsetDateTime;

use super::seaweedfs::BUCKET;

/// The prefix of the test's objects in the bucket.
pub(super) const PREFIX: &str = "levee";

/// A request, as an [`Interceptor`] sees it.
#[derive(Debug)]
pub struct Request<'a> {
    /// The HTTP method, or `LIST`.
    pub method: &'a str,
    /// The object's name, or the listed prefix.
    pub name: &'a str,
    /// Whether it has a checksum of the kind that Object Lock requires.
    pub has_checksum: bool,
    /// Whether it asks for only some of the object's bytes.
    pub has_range: bool,
    /// Whether the object exists.
    pub exists: bool,
}

/// Returns a status and a body for the requests that the store is not to serve.
pub(super) type Interceptor = Box<dyn Fn(&Request<'_>) -> Option<(u16, String)> + Send>;

/// The response with which S3 reports an error.
#[must_use]
pub fn s3_error(status: u16, code: &str, message: &str) -> (u16, String) {
    (status, format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>"))
}

/// Responds as a bucket with Object Lock and a default retention does to an upload without a checksum.
#[must_use]
pub fn object_lock(request: &Request<'_>) -> Option<(u16, String)> {
    (request.method == "PUT" && !request.has_checksum)
        .then(|| s3_error(400, "InvalidRequest", "Object Lock requires a checksum"))
}

/// Serves on threads of its own until the process ends.
pub(super) struct Imitation {
    pub(super) address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(super) struct State {
    objects: BTreeMap<String, Object>,
    pub(super) interceptor: Option<Interceptor>,
    /// The [`Object::headers`] of the next uploads.
    pub(super) headers: String,
}

struct Object {
    bytes: Vec<u8>,
    modified: OffsetDateTime,
    /// Header lines of the response to a read.
    headers: String,
    class: Class,
}

/// Where S3 keeps an object.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Class {
    /// It can be read.
    Standard,
    /// It is listed with the class `GLACIER`, and can not be read.
    Archived,
    /// It is listed likewise, and has a temporary copy that can be read.
    Restored,
}

impl Imitation {
    pub(super) fn start() -> Result<Self> {
        let (listener, state) = (TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?, Arc::default());
        let imitation = Self { address: listener.local_addr()?, state: Arc::clone(&state) };
        std::thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                let state = Arc::clone(&state);
                std::thread::spawn(move || drop(serve(connection, &state)));
            }
        });
        Ok(imitation)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Imitation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the imitation of S3 at {}", self.address)
    }
}

impl State {
    pub(super) fn sizes(&self) -> BTreeMap<String, u64> {
        self.objects.iter().map(|(name, object)| (name.clone(), object.bytes.len() as u64)).collect()
    }

    pub(super) fn read(&self, name: &str) -> Option<Vec<u8>> {
        self.objects.get(name).map(|object| object.bytes.clone())
    }

    pub(super) fn write(&mut self, name: &str, bytes: Vec<u8>) {
        let (modified, headers) = (OffsetDateTime::now_utc(), self.headers.clone());
        self.objects.insert(name.to_owned(), Object { bytes, modified, headers, class: Class::Standard });
    }

    pub(super) fn set_class(&mut self, name: &str, class: Class) -> Result<()> {
        self.objects.get_mut(name).with_context(|| format!("there is no object {name}"))?.class = class;
        Ok(())
    }

    pub(super) fn delete(&mut self, name: &str) {
        self.objects.remove(name);
    }

    /// Returns the status, further header lines, and the body.
    fn respond(&mut self, head: &str, body: Vec<u8>) -> Result<(u16, String, Vec<u8>)> {
        let mut words = head.split(' ');
        let (method, target) = words.next().zip(words.next()).context("no request line")?;
        // Levee's names have no other character that needs an escape.
        let target = target.replace("%2F", "/");
        let (method, name) = match target.split(['?', '&']).find_map(|pair| pair.strip_prefix("prefix=")) {
            Some(prefix) => ("LIST", prefix),
            None => (method, target.strip_prefix(&format!("/{BUCKET}/")).context("another bucket")?),
        };
        let name = name.strip_prefix(&format!("{PREFIX}/")).context("another prefix")?;
        let has_checksum = ["\ncontent-md5:", "\nx-amz-checksum-"].iter().any(|header| head.contains(header));
        let range = header(head, "range: bytes=").and_then(|range| range.split_once('-'));
        let request = Request {
            method,
            name,
            has_checksum,
            has_range: range.is_some(),
            exists: self.objects.contains_key(name),
        };
        // A proxy's static page has an ETag too.
        let plain = |(status, text): (u16, String)| (status, "ETag: \"1\"\r\n".to_owned(), text.into_bytes());
        if let Some(response) = self.interceptor.as_ref().and_then(|intercept| intercept(&request)) {
            return Ok(plain(response));
        }
        match method {
            "LIST" => return Ok(plain((200, self.list(name, target.contains("delimiter="))))),
            "PUT" => self.write(name, body),
            "DELETE" => self.delete(name),
            _ => {
                let Some(Object { bytes, headers, class, .. }) = self.objects.get(name) else {
                    return Ok(plain(s3_error(404, "NoSuchKey", "There is no such key")));
                };
                if *class == Class::Archived && method == "GET" {
                    return Ok(plain(s3_error(403, "InvalidObjectState", "The object is archived")));
                }
                let Some((first, last)) = range else { return Ok((200, headers.clone(), bytes.clone())) };
                let range = format!("{headers}Content-Range: bytes {first}-{last}/{}\r\n", bytes.len());
                let (first, last): (usize, usize) = (first.parse()?, last.parse()?);
                return Ok((206, range, bytes.get(first..=last).context("beyond the end")?.to_vec()));
            }
        }
        Ok(plain((200, String::new())))
    }

    fn list(&self, prefix: &str, is_delimited: bool) -> String {
        let mut entries = (String::new(), BTreeSet::new());
        for (name, Object { bytes, modified: at, class, .. }) in &self.objects {
            let Some(rest) = name.strip_prefix(prefix) else { continue };
            if let Some((directory, _)) = rest.split_once('/').filter(|_| is_delimited) {
                let prefix = format!("<Prefix>{PREFIX}/{prefix}{directory}/</Prefix>");
                entries.1.insert(format!("<CommonPrefixes>{prefix}</CommonPrefixes>"));
                continue;
            }
            let (date, (hour, minute, second, milli), size) = (at.date(), at.to_hms_milli(), bytes.len());
            let (year, month, day) = (date.year(), u8::from(date.month()), date.day());
            let at = format!("{year}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z");
            let class = if *class == Class::Standard { "STANDARD" } else { "GLACIER" };
            entries.0 += &format!(
                "<Contents><Key>{PREFIX}/{name}</Key><Size>{size}</Size><LastModified>{at}</LastModified>\
                 <ETag>&quot;1&quot;</ETag><StorageClass>{class}</StorageClass></Contents>"
            );
        }
        format!("<ListBucketResult>{}{}</ListBucketResult>", entries.0, String::from_iter(entries.1))
    }
}

/// Serves a connection until it breaks.
fn serve(connection: TcpStream, state: &Mutex<State>) -> Result<()> {
    connection.set_nodelay(true)?;
    let mut connection = BufReader::new(connection);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(connection.read_line(&mut head)? > 0, "the connection is closed");
        }
        let mut body = vec![0; header(&head, "content-length: ").unwrap_or("0").parse()?];
        connection.read_exact(&mut body)?;
        let (status, headers, body) =
            state.lock().unwrap_or_else(PoisonError::into_inner).respond(&head, body)?;
        let response = format!("HTTP/1.1 {status} \r\n{headers}Content-Length: {}\r\n\r\n", body.len());
        connection.get_mut().write_all(response.as_bytes())?;
        if !head.starts_with("HEAD ") {
            connection.get_mut().write_all(&body)?;
        }
    }
}

fn header<'a>(head: &'a str, start: &str) -> Option<&'a str> {
    head.lines().find_map(|line| line.strip_prefix(start))
}
