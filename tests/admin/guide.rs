//! Follows `start/bare-metal.md` and the tasks of the first month. The commands and their output are read from the manual.

mod backup;
mod coverage;
mod dev;
mod monitoring;
mod operator;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use self::operator::Operator;
use crate::machines::SERVERS;
use crate::manual;

const GUIDE: &str = "start/bare-metal.md";
const SETTINGS: &str = "operate/settings.md";
const FIRST_DAY: [&str; 3] = [GUIDE, SETTINGS, "build/clients.md"];
const FIRST_MONTH: [&str; 2] = ["operate/security.md", "operate/cluster.md"];
const SETUP: [&str; 4] =
    ["1. Install", "2. Write the configuration", "3. Copy it, and start", "4. Publish, and open the console"];
/// What a reader changes in the manual's examples once there is a fourth server.
const WITH_N4: [(&str, &str); 3] =
    [("in 1 2 3;", "in 1 2 3 4;"), ("3 of 3", "4 of 4"), ("n2, n3.", "n2, n3, n4.")];

#[tokio::test]
async fn the_printed_lines_set_up_three_machines() -> Result<()> {
    let Some(mut operator) = Operator::start("guide::the_printed_lines_set_up_three_machines").await? else {
        return Ok(());
    };
    let (guide, mut lines) = (manual::page(GUIDE)?, 0);

    for heading in SETUP {
        lines += operator.follow(GUIDE, heading, &[]).await?;
    }

    assert_eq!(lines, 10);
    let console =
        guide.split('`').find(|text| text.starts_with("https://10.")).context("the console's URL")?;
    let password = operator.password("ops").await?;
    let login = format!(
        r#"curl -fsS --cacert prod/certs/ca.pem -H 'levee-console: 1' -d '{{"user": "ops", "password": "{password}"}}' {console}/api/session"#
    );
    ensure!(operator.run(&login).await?.contains("token"));
    operator.follow(GUIDE, "Run the commands of other pages", &[]).await?;
    operator.follow("build/clients.md", "Connect a program with TLS and a password", &[]).await?;
    operator.follow(SETTINGS, "Change a setting", &[]).await?;
    operator.follow("operate/security.md", "Give a new application its own account", &[]).await?;
    operator.follow(SETTINGS, "Move or share the directory", &[]).await?;
    operator.check_stopped_server().await?;
    operator.has_followed(&FIRST_DAY)
}

#[tokio::test]
async fn the_first_month_needs_only_the_commands_of_the_manual() -> Result<()> {
    let Some(mut operator) =
        Operator::start("guide::the_first_month_needs_only_the_commands_of_the_manual").await?
    else {
        return Ok(());
    };
    operator.set_up().await?;

    operator.follow("operate/security.md", "Give a new application its own account", &[]).await?;
    operator.follow("operate/security.md", "Add a user", &[]).await?;
    let old = [("app", operator.password("app").await?), ("reports", operator.password("reports").await?)];
    operator.follow("operate/security.md", "Change a password", &[]).await?;
    operator.follow("operate/security.md", "Remove a user", &[]).await?;
    operator.follow("operate/cluster.md", "Add a server", &[]).await?;
    for server in SERVERS {
        let ask = format!("nats --context prod/app.json --server tls://{server}:4222 stream ls --names");
        assert_eq!(operator.run(&ask).await?.trim(), "ORDERS");
        for (user, password) in &old {
            let refusal = operator.run(&format!("! {ask} --user {user} --password {password}")).await?;
            ensure!(refusal.contains("Authorization Violation"), "{user} on {server}: {refusal}");
        }
    }

    let before = operator.certificates().await?;
    operator.follow("operate/security.md", "Renew the certificates", &WITH_N4).await?;
    ensure!(
        operator.certificates().await?.iter().all(|new| !before.contains(new)),
        "an old certificate is in use"
    );
    operator.follow("operate/cluster.md", "Restart the cluster", &WITH_N4).await?;
    operator.lose_disk(SERVERS[2]).await?;
    operator.follow("operate/cluster.md", "Replace a server's disk", &[]).await?;

    let own_backup =
        [&WITH_N4[..], &[backup::PLACE, ("400 messages", "1 message"), (" 400 ", " 1 ")]].concat();
    let steps = manual::task(backup::PAGE, "Back up", &own_backup)?;
    operator.perform(manual::split_before(&steps, "levee backup list")?.0).await?;
    operator.lose_cluster(&SERVERS).await?;
    operator.follow(backup::PAGE, "Restore a cluster", &own_backup).await?;
    ensure!(operator.run("nats --context prod/app.json stream get ORDERS 1").await?.contains("order 1"));

    operator.follow("operate/cluster.md", "Remove a server", &[]).await?;
    operator.follow("operate/security.md", "Remove an account", &[]).await?;
    operator.perform(&manual::task(GUIDE, SETUP[2], &[])?[2..]).await?;
    operator.has_followed(&FIRST_MONTH)
}

impl Operator {
    /// Leaves three servers, and the stream `ORDERS` with one message.
    async fn set_up(&mut self) -> Result<()> {
        for heading in SETUP {
            self.follow(GUIDE, heading, &[]).await?;
        }
        Ok(())
    }

    async fn password(&self, user: &str) -> Result<String> {
        let context: Value = serde_json::from_str(&self.run(&format!("cat prod/{user}.json")).await?)?;
        Ok(context["password"].as_str().context("no password")?.to_owned())
    }

    /// Those that the servers present.
    async fn certificates(&self) -> Result<Vec<String>> {
        let mut all = Vec::new();
        for server in SERVERS {
            all.push(
                self.run(&format!("openssl s_client -connect {server}:8222 2>/dev/null | openssl x509"))
                    .await?,
            );
        }
        Ok(all)
    }

    async fn lose_disk(&self, server: &str) -> Result<()> {
        self.machines
            .run(server, "systemctl kill levee; find /var/lib/levee -mindepth 1 -delete")
            .await
            .map(drop)
    }

    async fn lose_cluster(&self, servers: &[&str]) -> Result<()> {
        for server in servers {
            self.lose_disk(server).await?;
            self.machines.run(server, "rm /etc/levee/*").await?;
        }
        Ok(())
    }

    /// `levee check` may warn only of the machine that runs the test.
    async fn check_stopped_server(&self) -> Result<()> {
        let check = "systemctl kill levee; levee check -c /etc/levee/levee.conf --json 2>/dev/null";
        let report: Value = serde_json::from_str(&self.machines.run(SERVERS[0], check).await?)?;
        for found in report["checks"].as_array().context("checks")? {
            let is_of_machine =
                matches!(found["check"].as_str(), Some("clock" | "fsync" | "open files" | "store"));
            ensure!(found["result"] == "ok" || is_of_machine, "{found}");
        }
        Ok(())
    }
}
