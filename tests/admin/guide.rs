//! Follows `bare-metal.md` and the tasks of the first month. The commands and their output are read from the manual.

use anyhow::{Context as _, Result, ensure};
use levee_tests::network;
use levee_tests::wait::{PATIENCE, wait_until};
use levee_tests::{skip, tools};
use serde_json::Value;

use crate::machines::{Machines, OPERATOR, SERVERS};
use crate::manual::{self, Step};

const GUIDE: &str = "bare-metal.md";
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
    operator.follow(GUIDE, "Change a setting", &[]).await?;
    operator.follow("security.md", "Give a new application its own account", &[]).await?;
    operator.follow(GUIDE, "Move or share the directory", &[]).await?;
    operator.check_stopped_server().await
}

#[tokio::test]
async fn the_first_month_needs_only_the_commands_of_the_manual() -> Result<()> {
    let Some(mut operator) =
        Operator::start("guide::the_first_month_needs_only_the_commands_of_the_manual").await?
    else {
        return Ok(());
    };
    for heading in SETUP {
        operator.follow(GUIDE, heading, &[]).await?;
    }

    operator.follow("security.md", "Give a new application its own account", &[]).await?;
    operator.follow("security.md", "Add a user", &[]).await?;
    let old = [("app", operator.password("app").await?), ("reports", operator.password("reports").await?)];
    operator.follow("security.md", "Change a password", &[]).await?;
    operator.follow("security.md", "Remove a user", &[]).await?;
    operator.follow("cluster.md", "Adding a server", &[]).await?;
    for server in SERVERS {
        let ask = format!("nats --context prod/app.json --server tls://{server}:4222 stream ls --names");
        assert_eq!(operator.run(&ask).await?.trim(), "ORDERS");
        for (user, password) in &old {
            let refusal = operator.run(&format!("! {ask} --user {user} --password {password}")).await?;
            ensure!(refusal.contains("Authorization Violation"), "{user} on {server}: {refusal}");
        }
    }

    let before = operator.certificates().await?;
    operator.follow("security.md", "Renew the certificates", &WITH_N4).await?;
    ensure!(
        operator.certificates().await?.iter().all(|new| !before.contains(new)),
        "an old certificate is in use"
    );
    operator.follow("cluster.md", "Stopping and restarting", &WITH_N4).await?;
    operator.lose_disk(SERVERS[2]).await?;
    operator.follow("cluster.md", "A server that lost its directory", &[]).await?;

    let place = ("/mnt/backups/levee", "$HOME/backups");
    let contents = ("401 messages in 2 streams of 1 account", "1 message in 2 streams of 2 accounts");
    let backup = steps("backup.md", "Back up", &[place, contents])?;
    let created =
        backup.iter().position(|step| step.command == "levee backup create").context("no backup")?;
    operator.perform(&backup[..=created]).await?;
    for server in SERVERS {
        operator.lose_disk(server).await?;
        operator.machines.run(server, "rm /etc/levee/*").await?;
    }
    operator.follow("backup.md", "Restore a cluster", &[&WITH_N4[..], &[place]].concat()).await?;
    ensure!(operator.run("nats --context prod/app.json stream get ORDERS 1").await?.contains("order 1"));

    operator.follow("cluster.md", "A server that will not return", &[]).await?;
    operator.follow("security.md", "Remove an account", &[]).await?;
    operator.perform(&steps(GUIDE, SETUP[2], &[])?[2..]).await
}

/// The steps of a task, after the reader's replacements.
fn steps(page: &str, heading: &str, replacements: &[(&str, &str)]) -> Result<Vec<Step>> {
    let text = manual::section(page, heading)?;
    manual::steps(&replacements.iter().fold(text, |text, (old, new)| text.replace(old, new)))
}

struct Operator {
    machines: Machines,
    /// The lines that have changed the PATH. Other variables last only for their task.
    profile: String,
}

impl Operator {
    /// `None` if the test is skipped, or has run in a private network of its own.
    async fn start(test: &'static str) -> Result<Option<Self>> {
        let Some(nats) = tools::nats_cli() else {
            return skip::missing(test, "it needs `nats`").map(|()| None);
        };
        if !network::is_within() {
            return tokio::task::spawn_blocking(move || network::run_within(test)).await?.map(|()| None);
        }
        Ok(Some(Self { machines: Machines::new(nats).await?, profile: String::new() }))
    }

    /// Returns the number of commands.
    async fn follow(&mut self, page: &str, heading: &str, replacements: &[(&str, &str)]) -> Result<usize> {
        let steps = steps(page, heading, replacements)?;
        self.perform(&steps).await.with_context(|| format!("{page}, {heading}"))?;
        Ok(steps.len())
    }

    async fn perform(&mut self, steps: &[Step]) -> Result<()> {
        let mut variables = String::new();
        for step in steps {
            let script = format!("{variables}{}\n", step.command);
            if step.command.starts_with("export PATH=") {
                self.profile += &script;
            } else if step.command.starts_with("export ") {
                variables = script;
            } else if ["levee status", "levee upgrade status", "curl "]
                .iter()
                .any(|query| step.command.starts_with(query))
            {
                self.await_output(step, &script).await?;
            } else {
                let printed = self.run(&script).await?;
                step.compare(&printed)?;
                // Where the manual shows the lines that a command prints, it also says to run them.
                if step.output.iter().any(|line| line.starts_with("scp ")) {
                    for line in printed.lines().filter(|line| line.starts_with("  ")) {
                        assert_eq!(self.run(line).await?, "", "{line}");
                    }
                }
            }
        }
        Ok(())
    }

    /// Repeats a query as a reader would. The status may warn only that the disk of the machine that runs the test is filling.
    async fn await_output(&self, step: &Step, script: &str) -> Result<()> {
        wait_until(&step.command, PATIENCE, async || {
            let printed = self.run(script).await?;
            let mut warnings = printed.lines().filter(|row| row.starts_with("warning"));
            ensure!(warnings.all(|row| row.contains("LeveeDiskFilling")), "{printed}");
            step.compare(&printed).map(Some)
        })
        .await
    }

    async fn run(&self, script: &str) -> Result<String> {
        self.machines.run(OPERATOR, &format!("{}{script}", self.profile)).await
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
