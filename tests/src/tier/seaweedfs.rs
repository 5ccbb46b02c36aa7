//! SeaweedFS on loopback, as the S3 server of all tests of a process. It dies with the process.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use regex::Regex;
use serde_json::json;

use crate::place::Dir;
use crate::ports::Port;
use crate::spawn;
use crate::wait::PATIENCE;

/// The key that the S3 server accepts.
pub const ACCESS_KEY_ID: &str = "levee";
/// Its secret.
pub const SECRET_ACCESS_KEY: &str = "secret-of-the-tests";
pub(super) const BUCKET: &str = "tier";

#[derive(Debug)]
pub(super) struct SeaweedFs {
    address: SocketAddr,
    _process: Child,
    _ports: Vec<Port>,
    dir: Dir,
}

impl SeaweedFs {
    pub(super) fn shared(program: &Path) -> Result<&'static Self> {
        static SHARED: OnceLock<Result<SeaweedFs>> = OnceLock::new();
        SHARED.get_or_init(|| Self::start(program)).as_ref().map_err(|error| anyhow!("SeaweedFS: {error:#}"))
    }

    fn start(program: &Path) -> Result<Self> {
        let dir = Dir::new("seaweedfs")?;
        let path = dir.path().display();
        let actions = ["Admin", "Read", "Write", "List"];
        let credentials = json!([{ "accessKey": ACCESS_KEY_ID, "secretKey": SECRET_ACCESS_KEY }]);
        // The tests themselves send unsigned requests. Signed ones are verified.
        let identities = json!({ "identities": [
            { "name": "levee", "credentials": credentials, "actions": actions },
            { "name": "anonymous", "actions": actions },
        ]});
        std::fs::write(dir.path().join("s3.json"), identities.to_string())?;
        let mut command = Command::new(program);
        command
            .args(["server", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.ip.bind=127.0.0.1"])
            .args(["-master.telemetry=false", "-master.peers=none", "-s3.port.iceberg=0"])
            .args(["-master.volumeSizeLimitMB=1024", "-volume.max=32", "-volume.minFreeSpace=100MiB"])
            .args([format!("-dir={path}"), format!("-s3.config={path}/s3.json")])
            .args(["filer", "s3"].map(|part| format!("-{part}.localSocket={path}/{part}.sock")));
        let mut ports = Vec::new();
        for part in ["s3", "master", "volume", "filer"] {
            for flag in ["port", "port.grpc"] {
                let port = Port::take()?;
                command.arg(format!("-{part}.{flag}={}", port.number()));
                ports.push(port);
            }
        }
        let process = spawn::start(&command, Some(File::create(dir.path().join("log"))?))?;
        let address = (Ipv4Addr::LOCALHOST, ports[0].number()).into();
        let server = Self { address, _process: process, _ports: ports, dir };
        // The bucket and two objects. The master accepts one write, and then none until it has warmed up for 15 s.
        for path in ["", "/first", "/second"] {
            server.put_when_ready(path)?;
        }
        Ok(server)
    }

    fn put_when_ready(&self, path: &str) -> Result<()> {
        let begun = Instant::now();
        while let Err(error) = self.request("PUT", path, Some(path.as_bytes())) {
            let log = || std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            ensure!(begun.elapsed() < 2 * PATIENCE, "{error:#}\n{}", log());
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// The objects below a prefix, by their names after it.
    pub(super) fn list(&self, prefix: &str) -> Result<BTreeMap<String, u64>> {
        let listing =
            String::from_utf8(self.request("GET", &format!("?list-type=2&prefix={prefix}/"), None)?)?;
        ensure!(listing.contains("<IsTruncated>false"), "more than one page: {listing}");
        let entry = Regex::new(&format!("<Key>{prefix}/([^<]*[^/<])</Key>.*?<Size>([0-9]+)</Size>"))?;
        entry.captures_iter(&listing).map(|found| Ok((found[1].to_owned(), found[2].parse()?))).collect()
    }

    /// Sends a request for a path in the bucket, and returns the response's body.
    pub(super) fn request(&self, method: &str, path: &str, body: Option<&[u8]>) -> Result<Vec<u8>> {
        let mut curl = Command::new("curl");
        curl.args(["-sSf", "--noproxy", "*", "--max-time", "60", "-X", method]);
        curl.arg(format!("http://{}/{BUCKET}{path}", self.address));
        if body.is_some() {
            curl.args(["-H", "Content-Type: application/octet-stream", "--data-binary", "@-"]);
        }
        let mut curl = curl
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("curl")?;
        curl.stdin.take().context("no input")?.write_all(body.unwrap_or_default())?;
        let done = curl.wait_with_output()?;
        ensure!(done.status.success(), "{method} {path}: {}", String::from_utf8_lossy(&done.stderr));
        Ok(done.stdout)
    }
}
