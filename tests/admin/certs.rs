//! The renewal of certificates, and `levee check` of their names.

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use levee_tests::place::Dir;

use crate::check::{check, expect};
use crate::command::{INVALID, PROBLEMS, levee};

#[tokio::test]
async fn a_renewal_keeps_the_servers_and_their_names() -> Result<()> {
    let dir = Dir::new("certs")?;
    let certs = async |flags: &str| levee(dir.path(), &flags.split(' ').collect::<Vec<_>>()).await;
    let has = async |flags: &str, names: &str| {
        let finished = certs(flags).await?;
        ensure!(finished.code == 0 && finished.stdout.contains(names), "{flags}: {finished:?}");
        Ok(())
    };
    let path = |name: &str| dir.path().join("certs").join(name);
    let all = "a.pem  east a a.example.com 10.0.0.1 fd00::1\n";
    has("certs --site east --server a=a.example.com,10.0.0.1,fd00::1 --former-name old", all).await?;
    has("certs --site west --server b=10.0.0.2", "b.pem  west b 10.0.0.2\n").await?;
    let key = std::fs::read(path("west/b.key"))?;

    has("certs --force", all).await?;
    ensure!(std::fs::read(path("west/b.key"))? != key && !path("main").exists());
    has("certs --force --server a", all).await?;
    has("certs --force --server a=10.0.0.1", all).await?;
    has("certs --force --site west --host lb.example.com", "lb.example.com").await?;
    has("certs --force --server b", "b.pem  west b lb.example.com 10.0.0.2\n").await?;
    has("certs --force --server b=10.0.0.9 --drop-names", "b.pem  west b 10.0.0.9\n").await?;
    let pem = std::fs::read_to_string(path("east/a.pem"))?;
    let der = STANDARD.decode(pem.lines().filter(|line| !line.starts_with('-')).collect::<String>())?;
    ensure!(String::from_utf8_lossy(&der).contains("levee://east/old"), "the former name is kept");

    certs("certs --force --server b --drop-names").await?.ended(INVALID, "needs the names that stay")?;
    std::fs::write(path("west/b.pem"), "")?;
    certs("certs --force --site west --server b").await?.ended(INVALID, "its names can not be kept")?;
    std::fs::remove_dir_all(path("east"))?;
    certs("certs --force").await?.ended(INVALID, "no server certificates to renew")
}

#[tokio::test]
async fn check_compares_a_certificate_with_the_address_of_its_server() -> Result<()> {
    let dir = Dir::new("certs")?;
    levee(dir.path(), &["certs", "--server", "local", "--server", "named=127.0.0.2,*.example.com"]).await?;

    for (server, address, result, detail) in [
        ("named", "host: 127.0.0.2", "ok", "for clients: valid for 127.0.0.2"),
        ("named", "client_advertise: \"a.example.com:4222\"", "ok", "valid for a.example.com"),
        ("named", "host: 127.0.0.3", "warning", "not valid for this server's address 127.0.0.3"),
        ("local", "host: 127.0.0.2", "failed", "not valid for this server's address 127.0.0.2"),
        ("local", "", "warning", "names no address under which other hosts reach this machine"),
    ] {
        let files = format!("cert_file: certs/main/{server}.pem, key_file: certs/main/{server}.key");
        let config = format!("port: -1\njetstream: false\n{address}\ntls {{ {files} }}");

        let report = check(dir.path(), &config, if result == "failed" { PROBLEMS } else { 0 }).await?;

        expect(&report, "certificate", result, detail)?;
    }
    Ok(())
}
