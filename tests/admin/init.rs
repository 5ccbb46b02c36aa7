//! The files of `levee init`, and what it refuses. `guide` runs a cluster on them.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};
use levee_tests::files::files_containing;
use levee_tests::place::Dir;
use serde_json::Value;

use crate::command::{INVALID, levee};
use crate::package::shell;

#[tokio::test]
async fn secrets_are_random_private_and_never_overwritten() -> Result<()> {
    let dir = Dir::new("init")?;
    let dir = dir.path();
    let mut passwords = BTreeSet::new();

    for name in ["prod", "test"] {
        let finished = levee(dir, &["init", "--name", name, "n1=127.0.0.1"]).await?;
        ensure!(finished.code == 0 && finished.stdout.contains("fewer than three"), "{finished:?}");
        for user in ["app", "ops"] {
            let context: Value = serde_json::from_slice(&fs::read(dir.join(format!("{name}/{user}.json")))?)?;
            let password = context["password"].as_str().unwrap_or_default().to_owned();
            ensure!(
                password.len() == 32 && !finished.stdout.contains(&password) && passwords.insert(password)
            );
        }
    }

    assert_eq!(shell(dir, "find -L prod -perm /077 ! -name '*.pem' ! -name certs ! -name main").await?, "");
    assert_eq!(files_containing(dir, &fs::read_to_string(dir.join("prod/certs/ca.key"))?)?.len(), 1);
    let digests = async || shell(dir, "find . -type f | sort | xargs sha256sum").await;
    let before = digests().await?;
    levee(dir, &["init", "n2=127.0.0.2"]).await?.ended(INVALID, "prod exists")?;
    assert_eq!(digests().await?, before);
    Ok(())
}

#[tokio::test]
async fn every_kind_of_address_gives_a_valid_configuration() -> Result<()> {
    let dir = Dir::new("init")?;
    let servers = ["1a=127.0.0.2,*.example.com", "b=[::1]", "c.d=localhost"];
    levee(dir.path(), &[&["init", "--protocols", "http,kafka,mqtt,kafka"], &servers[..]].concat()).await?;

    for (name, listen) in [("1a", "127.0.0.2"), ("b", "[::1]"), ("c.d", "0.0.0.0")] {
        let own = dir.path().join("prod").join(name);
        let config = fs::read_to_string(own.join("levee.conf"))?.replace("/etc/levee/", "");
        fs::write(own.join("levee.conf"), &config)?;

        let tested = levee(&own, &["-t", "-c", "levee.conf"]).await?;

        ensure!(tested.code == 0, "{tested:?}");
        ensure!(config.contains(&format!("listen: \"{listen}:4222\"")), "{config}");
    }
    Ok(())
}

#[tokio::test]
async fn a_refused_command_leaves_nothing() -> Result<()> {
    let dir = Dir::new("init")?;
    // A DNS name, but too long for the name of a certificate's file.
    let long = format!("init {}a=127.0.0.1", "a.".repeat(126));

    for (command, cause) in [
        ("init", "required"),
        ("init n1", "its address"),
        ("init n1=*.example.com", "its address"),
        ("init n1=127.0.0.1:4222", "without scheme and port"),
        ("init ../n1=127.0.0.1", "DNS name"),
        ("init ca=127.0.0.1", "another server name"),
        ("init n1=127.0.0.1 N1=127.0.0.2", "named twice"),
        ("init n1=127.0.0.1 n2=127.0.0.1", "levee dev"),
        ("init n1=127.0.0.1 --name a/b", "a cluster name"),
        ("init n1=127.0.0.1 --protocols amqp", "kafka, mqtt, http"),
        (long.as_str(), "can not write"),
    ] {
        let finished = levee(dir.path(), &command.split(' ').collect::<Vec<_>>()).await?;

        let code = if command == long { 1 } else { 2 };
        ensure!(finished.code == code && finished.stderr.contains(cause), "{command}: {finished:?}");
        assert_eq!(fs::read_dir(dir.path())?.count(), 0, "{command}");
    }
    Ok(())
}
