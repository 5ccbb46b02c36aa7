//! The throughput at which the serial stages of a server would stop a large machine, computed from their CPU time on a
//! small one. A stage that takes 1/N of a server's CPU time limits that server to N cores.

pub mod loads;
pub mod model;
pub mod sampling;
pub mod table;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::ceilings::loads::{Load, Publishers};
use crate::ceilings::model::{Measurement, WRITER};
use crate::ceilings::sampling::{Profile, Reading};
use crate::servers::{self, Binaries, Servers, Side};

/// Lets the windows and queues fill before anything is counted.
const WARM_UP: Duration = Duration::from_secs(1);

/// How each load is run.
#[derive(Clone, Copy, Debug)]
pub struct Run<'a> {
    /// Where the stores go.
    pub scratch: &'a Path,
    /// Levee's worker threads, from which it derives its other threads and its connections.
    pub workers: usize,
    /// The nice value of Levee's writer.
    pub writer_nice: i32,
    /// How long to count, and then how long to sample stacks.
    pub duration: Duration,
}

impl Run<'_> {
    /// Runs a load on new servers.
    pub fn measure(&self, binaries: &Binaries, side: Side, load: Load) -> anyhow::Result<Measurement> {
        let monitoring = servers::free_ports(load.servers)?;
        let servers = self.start(binaries, side, &monitoring)?;
        let publishers = Publishers::start(&servers, load)?;
        self.hold_writers_back(&servers)?;
        std::thread::sleep(WARM_UP);

        let scraped = if side == Side::Levee { monitoring.as_slice() } else { &[] };
        let before = Reading::take(&servers, scraped, &publishers)?;
        std::thread::sleep(self.duration);
        let usage = Reading::take(&servers, scraped, &publishers)?.since(&before);
        ensure!(usage.messages > 0.0, "no message was acknowledged\n{}", servers.logs());

        // perf makes each context switch dearer, so it runs after the counting and supplies only proportions.
        let profile = Profile::record(&servers, self.duration, self.scratch)?;
        publishers.stop()?;
        drop(servers);
        Ok(Measurement { side, load, usage, stacks: profile.stacks()? })
    }

    /// Starts a server for each monitoring port, with TLS between them.
    fn start(&self, binaries: &Binaries, side: Side, monitoring: &[u16]) -> anyhow::Result<Servers> {
        let nodes = monitoring.len();
        let mut servers = Servers::empty(binaries, side, self.scratch)?;
        servers.set_variable("TOKIO_WORKER_THREADS", self.workers.to_string());
        let certificates = servers.beside("certs");
        make_certificates(&binaries.levee, &certificates, nodes)?;
        let certificates = certificates.display();
        let (clients, routes) = (servers::free_ports(nodes)?, servers::free_ports(nodes)?);
        let urls: Vec<String> = routes.iter().map(|port| format!("'nats://127.0.0.1:{port}'")).collect();
        for (node, port) in clients.into_iter().enumerate() {
            let name = format!("n{node}");
            let mut config = format!(
                "server_name: {name}\nlisten: '127.0.0.1:{port}'\nhttp: '127.0.0.1:{}'\njetstream {{ store_dir: '{}' }}\n",
                monitoring[node],
                servers.beside(&name).display(),
            );
            if nodes > 1 {
                let own = format!("{certificates}/main/{name}");
                let tls = format!(
                    "cert_file: '{own}.pem', key_file: '{own}.key', ca_file: '{certificates}/ca.pem'"
                );
                config.push_str(&format!(
                    "cluster {{ name: bench, listen: '127.0.0.1:{}', routes: [{}], tls {{ {tls} }} }}\n",
                    routes[node],
                    urls.join(", "),
                ));
            }
            servers.add(port, &config)?;
        }
        servers.wait_until_ready()?;
        Ok(servers)
    }

    /// Few cores cannot saturate the writer, whose small rounds would then overstate its cost. At a low priority it runs
    /// when the other threads have queued all that they can, as on a saturated server.
    fn hold_writers_back(&self, servers: &Servers) -> anyhow::Result<()> {
        for thread in sampling::threads(servers)?.iter().filter(|thread| thread.name == WRITER) {
            // On Linux, the nice value belongs to a thread.
            rustix::process::setpriority_process(Some(thread.id), self.writer_nice)
                .context("can not change the writer's priority")?;
        }
        Ok(())
    }
}

fn make_certificates(levee: &Path, dir: &Path, nodes: usize) -> anyhow::Result<()> {
    let mut command = Command::new(levee);
    command.args(["certs", "--dir"]).arg(dir);
    command.args((0..nodes).map(|node| format!("--server=n{node}=127.0.0.1")));
    sampling::output(&mut command).map(drop)
}
