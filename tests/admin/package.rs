//! The Debian package and the tarball, built from the binary of the tests and unpacked without installing them, and the cluster
//! of the compose file.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use levee_tests::client::replicas_current;
use levee_tests::cluster::{Cluster, Setup};
use levee_tests::network::{self, Network};
use levee_tests::place::Dir;
use levee_tests::program::Program;
use levee_tests::skip;
use levee_tests::tools::{self, output};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::command::create_stream;

pub(crate) fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

pub(crate) async fn shell(dir: &Path, script: &str) -> Result<String> {
    output(Command::new("bash").args(["-euo", "pipefail", "-c", script]).current_dir(dir)).await
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn the_checksum_of_the_package_equals_that_of_rocksdb() -> Result<()> {
    let archive = std::env::var_os("ROCKSDB_LIB_DIR").map(|dir| Path::new(&dir).join("librocksdb.a"));
    let Some(archive) = archive.filter(|path| path.exists()) else {
        return skip::missing("the package's checksum", "it needs librocksdb.a in ROCKSDB_LIB_DIR");
    };

    let printed = output(Command::new(in_repository("tests/admin/checksum")).arg(archive)).await?;

    assert_eq!(printed.lines().next(), Some("e3069283"), "the check value of CRC-32C");
    Ok(())
}

async fn demand_that_links_resolve(dir: &Path, manual: &str) -> Result<()> {
    let link = regex::Regex::new(r"\]\(([^():#]+)[#)]")?;
    for page in shell(dir, &format!("find {manual} -name '*.md'")).await?.lines() {
        let page = dir.join(page);
        for found in link.captures_iter(&std::fs::read_to_string(&page)?) {
            ensure!(page.with_file_name(&found[1]).exists(), "{}: no {}", page.display(), &found[1]);
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_package_has_a_working_server_with_its_unit_and_its_documents() -> Result<()> {
    let dir = Dir::new("package")?;
    let dir = dir.path();
    let has_tools = shell(dir, "hash dpkg-shlibdeps python3 strip systemd-analyze").await.is_ok();
    let Some(nats) = tools::nats_cli().filter(|_| has_tools) else {
        return skip::missing("the package", "it needs `nats`, dpkg-dev, binutils, Python and systemd");
    };
    let mut build = Command::new(in_repository("deploy/release"));
    build.arg("--binary").arg(Program::subject()?.path()).arg("--output").arg(dir);
    build.env("DPKG_DEB_COMPRESSOR_TYPE", "none").env("GZIP", "-1");
    output(build.arg("--allow-unpackaged-libraries")).await?;
    shell(dir, "dpkg-deb --raw-extract levee_*.deb root").await?;

    let expected = [
        (
            "cat root/DEBIAN/control",
            &format!("Version: {}\n", env!("CARGO_PKG_VERSION").replace('-', "~"))[..],
        ),
        ("grep ^Depends: root/DEBIAN/control", "libc6 (>= "),
        ("ls -m root/DEBIAN root/etc", "control, md5sums, postinst, postrm, prerm\n\nroot/etc:\nlevee"),
        ("grep 'install -d -o levee' root/DEBIAN/postinst", "/var/backups/levee"),
        ("cd root && md5sum --check DEBIAN/md5sums", "usr/bin/levee: OK"),
        ("nm root/usr/bin/levee", "no symbols"),
        ("root/usr/bin/levee -t -c root/usr/share/levee/levee.conf", "is valid"),
        ("zcat root/usr/share/man/man1/levee-server-drain.1.gz", r"\-\-dry\-run"),
        ("zcat root/usr/share/man/man1/levee-recover.1.gz", "Start every server that still works"),
        ("zcat root/usr/share/man/man1/levee-serve.1.gz", r"\-\-store_dir"),
        ("ls root/usr/share/levee/monitoring/*", "overview.json"),
        ("ls root/usr/share/doc/levee/reference", "runbooks.md"),
        ("cat root/usr/share/doc/levee/README.md", "(reference/runbooks.md)"),
        ("cat root/usr/share/doc/levee/CHANGELOG.md", "](operate/upgrade.md"),
        ("grep ^librocksdb-sys root/usr/share/doc/levee/copyright", "rocksdb/LICENSE.leveldb"),
        ("grep '^jaq-core ' root/usr/share/doc/levee/copyright", "(MIT)"),
        ("sha256sum --check SHA256SUMS | grep -c OK", "2"),
        ("tar --list --file levee-*.tar.gz", "/share/doc/levee/copyright"),
    ];
    for (script, text) in expected {
        let printed = shell(dir, script).await?;
        ensure!(printed.contains(text), "{script} printed {printed}");
    }
    shell(dir, "mkdir tarball && tar --extract --file levee-*.tar.gz --directory tarball").await?;
    for manual in ["root/usr/share/doc/levee", "tarball/*/share/doc/levee"] {
        demand_that_links_resolve(dir, manual).await?;
    }
    for (words, completion) in
        [(["levee", "supp"].as_slice(), "support"), (&["levee", "serve", "--store"], "--store_dir")]
    {
        let (line, last) = (words.join(" "), words.len() - 1);
        let script = format!(
            "set +eu; . root/usr/share/bash-completion/completions/levee; COMP_WORDS=({line}); COMP_CWORD={last}\n\
             _levee levee {} {}; echo \"${{COMPREPLY[*]}}\"",
            words[last],
            words[last - 1]
        );
        assert_eq!(shell(dir, &script).await?.trim(), completion);
    }
    // The unit's programs and man page must exist, so it is pointed at the unpacked ones.
    let verify = "for unit in levee.service levee-backup.service levee-backup.timer; do\n\
                  sed \"s|=/usr/bin/levee|=$PWD/root/usr/bin/levee|\" root/lib/systemd/system/$unit >$unit; done\n\
                  systemd-analyze verify --man=no ./levee.service ./levee-backup.service ./levee-backup.timer";
    let complaints = shell(dir, verify).await?;
    ensure!(!complaints.contains("levee.service") && !complaints.contains("levee-backup."), "{complaints}");

    let tarball = dir.join(shell(dir, "ls levee-*.tar.gz").await?.trim());
    let mut example = Command::new(in_repository("tests/admin/installed"));
    output(example.arg(tarball).env("LEVEE_NATS_CLI", nats)).await.map(drop)
}

#[tokio::test]
async fn an_upgrade_of_the_package_asks_nothing_and_keeps_the_name_and_the_edits() -> Result<()> {
    const TEST: &str = "the package's upgrade";
    let dir = Dir::new("upgraded")?;
    if let Some(why) = network::unavailable() {
        return skip::unprivileged(TEST, &why);
    }
    if shell(dir.path(), "hash dpkg-deb").await.is_err() {
        return skip::missing(TEST, "it needs dpkg");
    }

    output(Command::new(in_repository("tests/admin/upgraded")).current_dir(dir.path())).await.map(drop)
}

const COMPOSE: &str = "package::the_configuration_of_the_compose_file_forms_a_cluster";

/// Network namespaces and a hosts file stand in for the containers and their DNS.
#[tokio::test]
async fn the_configuration_of_the_compose_file_forms_a_cluster() -> Result<()> {
    if !network::is_within() {
        return tokio::task::spawn_blocking(|| network::run_within(COMPOSE)).await?;
    }
    let (network, dir) = (Network::new(3)?, Dir::new("hosts")?);
    let hosts_file = dir.path().join("hosts");
    let hosts = network.hosts_that_share("levee", &hosts_file)?;
    let names = (1..).zip(&hosts).map(|(number, host)| format!("{} n{number}\n", host.address));
    std::fs::write(&hosts_file, names.collect::<String>())?;
    let mut cluster = Cluster::with(Setup { nodes: 3, started: 0, hosts, ..Setup::default() }).await?;
    let config = std::fs::read_to_string(in_repository("deploy/container/cluster.conf"))?;

    for index in 0..3 {
        let name = cluster.node(index).name().to_owned();
        let store = cluster.node(index).store().to_str().context("the store's path")?;
        std::fs::write(cluster.dir().join(format!("{name}.conf")), config.replace("/var/lib/levee", store))?;
        let (inner, outer) = (format!("{name}:9092"), format!("127.0.0.1:{}", 9092 + index));
        cluster
            .start_with(index, &[("SERVER_NAME", &name), ("KAFKA_INNER", &inner), ("KAFKA_OUTER", &outer)])?;
    }
    cluster.ready().await?;

    let compose = std::fs::read_to_string(in_repository("deploy/container/compose.yaml"))?;
    let published = compose.lines().filter_map(|line| line.split_once("- \"127.0.0.1:"));
    let ports: Vec<_> = published.filter_map(|(_, rest)| rest.split([':', '"']).nth(1)).collect();
    assert_eq!(ports.len(), 15);
    for port in ports {
        let address = cluster.node(0).address().replace(":4222", &format!(":{port}"));
        TcpStream::connect(&address).await.with_context(|| format!("nothing listens on {address}"))?;
    }

    let client = cluster.client(0).await?;
    create_stream(&client, "ORDERS", 3).await?;
    ensure!(client.server_info().connect_urls.is_empty(), "the addresses of containers are advertised");
    replicas_current(&client, "ORDERS", 3).await
}
