//! What `levee config` does to the directory from `levee init`, and what it refuses. `guide` runs a cluster on the results.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use levee_tests::place::Dir;
use regex::Regex;
use serde_json::Value;

use crate::command::{Finished, PROBLEMS, levee};
use crate::package::shell;

const OPS: &str = "OPS { users [{ user: ops, password: secret }] }";

/// A directory that holds `prod`.
struct Home(Dir);

impl Home {
    async fn new() -> Result<Self> {
        let home = Self(Dir::new("config")?);
        levee(home.0.path(), &["init", "n1=127.0.0.1", "n2=127.0.0.2", "n3=127.0.0.3"]).await?;
        Ok(home)
    }

    async fn attempt(&self, words: &str) -> Result<Finished> {
        levee(self.0.path(), &["config"].into_iter().chain(words.split(' ')).collect::<Vec<_>>()).await
    }

    async fn config(&self, words: &str) -> Result<String> {
        let finished = self.attempt(words).await?;
        ensure!(finished.code == 0, "{words}: {finished:?}");
        Ok(finished.stdout + &finished.stderr)
    }

    /// Fails unless the command fails with this cause, and changes nothing.
    async fn refuses(&self, words: &str, cause: &str) -> Result<()> {
        let digests = async || self.shell("find . -type f | sort | xargs sha256sum; find . | sort").await;
        let before = digests().await?;
        let finished = self.attempt(words).await?;
        ensure!(finished.code != 0 && finished.stderr.contains(cause), "{words}: {finished:?}");
        ensure!(digests().await? == before, "{words} has changed the directory");
        Ok(())
    }

    async fn shell(&self, script: &str) -> Result<String> {
        shell(self.0.path(), script).await
    }

    fn read(&self, file: &str) -> Result<String> {
        Ok(fs::read_to_string(self.0.path().join("prod").join(file))?)
    }

    fn write(&self, file: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.0.path().join("prod").join(file), text)?)
    }

    fn context(&self, user: &str, field: &str) -> Result<String> {
        let context: Value = serde_json::from_str(&self.read(&format!("{user}.json"))?)?;
        Ok(context[field].as_str().context("no such field")?.to_owned())
    }

    /// With `HASH` for each hash.
    fn accounts(&self) -> Result<String> {
        let hash = Regex::new(r#""\$2b\$[^"]+""#)?;
        Ok(hash.replace_all(&self.read("n2/accounts.conf")?, "HASH").into_owned())
    }
}

#[tokio::test]
async fn an_edit_changes_only_its_own_entry() -> Result<()> {
    let home = Home::new().await?;
    let (ann, bob) =
        ("{ user: ann, password: 'a}' }", "{ user: bob, pass: $BOB, permissions { publish: x } }");
    let new = r#"{ user: "cy", password: HASH }"#;
    let cases = [
        (format!("users [{ann}]"), "add-user cy --account A", format!("users [{ann}, {new}]")),
        ("users []".to_owned(), "add-user cy --account A", format!("users [{new}]")),
        ("jetstream: on".to_owned(), "add-user cy --account A", format!("jetstream: on, users [{new}]")),
        (
            format!("Users = [\n\t{ann} # ] Müller\n]"),
            "add-user cy --account A",
            format!("Users = [\n\t{ann} # ] Müller\n\t{new}\n]"),
        ),
        (format!("users [{ann}, {bob}]"), "remove-user ann -y", format!("users [{bob}]")),
        (format!("users [{ann}, {bob}]"), "remove-user bob -y", format!("users [{ann}]")),
        (format!("users [\n  {ann},\n  {bob}\n]"), "remove-user ann -y", format!("users [\n  {bob}\n]")),
        (format!("users [{ann}, # x,\n  {bob}]"), "remove-user bob -y", format!("users [{ann}, # x,\n  ]")),
        (format!("users [{bob}]"), "change-password bob", format!("users [{}]", bob.replace("$BOB", "HASH"))),
    ];

    for (start, newline) in [("", "\n"), ("\u{feff}", "\r\n")] {
        let file = |account: &str| {
            format!("{start}# Mine.\naccounts {{\n  A {{ {account} }}\n  {OPS}\n}}\nsystem_account: OPS")
                .replace('\n', newline)
        };
        for (before, words, after) in &cases {
            home.write("accounts.conf", &file(before))?;

            home.config(words).await?;

            assert_eq!(home.accounts()?, file(after), "{words}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn removing_what_was_added_gives_the_same_files() -> Result<()> {
    let home = Home::new().await?;
    home.shell("cp -r prod before").await?;

    for words in ["add-account B", "add-user ann --account APP", "add-server n4=127.0.0.4"] {
        home.config(words).await?;
    }
    assert_eq!(home.shell("find -L prod -perm /077 ! -name '*.pem' ! -name certs ! -name main").await?, "");
    for words in ["remove-account B -y", "remove-user ann -y", "remove-server n4 -y"] {
        home.config(words).await?;
    }

    home.shell("diff -r --no-dereference --exclude certs before prod").await.map(drop)
}

#[tokio::test]
async fn a_password_is_only_in_its_context_unless_it_must_be_plain() -> Result<()> {
    let home = Home::new().await?;
    let old = home.context("app", "password")?;

    let printed =
        home.config("change-password app").await? + &home.config("add-account B --user ann").await?;
    home.config("add-user kafka --account B --plain").await?;

    ensure!(printed.contains("repeat this command with --plain"), "{printed}");
    ensure!(!home.config("change-password ops").await?.contains("--plain"));
    let accounts = home.read("accounts.conf")?;
    for password in [
        old,
        home.context("app", "password")?,
        home.context("ann", "password")?,
        home.context("ops", "password")?,
    ] {
        ensure!(!accounts.contains(&password) && !printed.contains(&password), "{accounts}");
    }
    ensure!(accounts.contains(&home.context("kafka", "password")?), "{accounts}");
    let checked = home.config("check").await?;
    ensure!(!checked.contains("warning"), "{checked}");
    Ok(())
}

#[tokio::test]
async fn a_new_server_gets_the_operators_edits_with_its_own_name_and_address() -> Result<()> {
    let home = Home::new().await?;
    let edits = "# Ask n1's owner.\ninclude more.conf\nserver_tags: [n1]\n";
    home.write("n1/levee.conf", &(home.read("n1/levee.conf")? + edits))?;
    let more = |own: &str, name: &str| {
        format!(
            "websocket {{ listen: \"{own}:443\", tls {{ cert_file: \"/etc/levee/{name}.pem\", key_file: \"/etc/levee/{name}.key\" }} }}"
        )
    };
    home.write("n1/more.conf", &more("127.0.0.1", "n1"))?;

    for (name, host, written, bound) in [
        ("n10", "127.0.0.10", "127.0.0.10", "127.0.0.10"),
        ("v6", "::1", "[::1]", "[::1]"),
        ("x", "localhost", "localhost", "0.0.0.0"),
    ] {
        let printed = home.config(&format!("add-server {name}={host}")).await?;

        let own = home.read(&format!("{name}/levee.conf"))?;
        ensure!(own.ends_with(edits) && own.contains(&format!("\n  advertise: \"{written}:6222\"")), "{own}");
        assert_eq!(home.read(&format!("{name}/more.conf"))?, more(bound, name));
        ensure!(home.read("n2/levee.conf")?.contains(&format!(", \"nats://{written}:6222\"]")));
        ensure!(home.context("app", "url")?.ends_with(&format!(",tls://{written}:4222")));
        ensure!(printed.contains(&format!("ssh -t {host} ")), "{printed}");
    }
    home.config("renew-certs").await?;
    let checked = home.config("check").await?;
    ensure!(!checked.contains("warning"), "{checked}");
    Ok(())
}

#[tokio::test]
async fn the_copies_of_an_earlier_release_become_one_file_unless_they_differ() -> Result<()> {
    let home = Home::new().await?;
    home.shell("cp -rL prod old && rm -r prod old/accounts.conf && mv old prod").await?;
    ensure!(home.config("check").await?.contains("levee config relink"));
    let equal = home.read("n3/accounts.conf")?;

    home.write("n3/accounts.conf", &equal.replace("user: app", "user: other"))?;
    home.refuses("remove-user app -y", "prod/n1/accounts.conf and prod/n3/accounts.conf differ").await?;
    assert_eq!(home.attempt("check").await?.code, PROBLEMS);
    home.write("n3/accounts.conf", &equal)?;
    let notice = "is now a link to prod/accounts.conf";
    ensure!(home.config("add-server n4=127.0.0.4").await?.contains(notice));
    ensure!(!home.config("remove-user app -y").await?.contains(notice));

    assert_eq!(home.shell("find prod -name accounts.conf -type f").await?, "prod/accounts.conf\n");
    assert_eq!(home.shell("grep -l 'APP { users \\[\\]' prod/*/accounts.conf | wc -l").await?, "4\n");
    Ok(())
}

#[tokio::test]
async fn a_link_that_was_copied_without_its_file_is_named() -> Result<()> {
    let home = Home::new().await?;
    home.shell("cp -r prod/n1 copy").await?;

    for command in ["-t", "check"] {
        let finished = levee(home.0.path(), &[command, "-c", "copy/levee.conf"]).await?;

        let printed = finished.stdout + &finished.stderr;
        ensure!(printed.contains("a symbolic link to ../accounts.conf, which is missing"), "{printed}");
    }
    Ok(())
}

#[tokio::test]
async fn the_check_names_each_mistake_and_its_server() -> Result<()> {
    let home = Home::new().await?;
    home.shell("cp -r prod good").await?;

    for (mistake, code, row) in [
        (
            "sed -i 's/, password/, pasword/' accounts.conf",
            PROBLEMS,
            r#"FAILED +n1,n2,n3 +prod/accounts.conf:4:\d+: unknown field "pasword""#,
        ),
        ("rm n2/n2.key", PROBLEMS, "FAILED +n2 .*prod/n2/n2.key"),
        ("cp n1/n1.pem n2/n2.pem; cp n1/n1.key n2/n2.key", PROBLEMS, "certificate +FAILED +n2 "),
        ("sed -i /^include/d n3/levee.conf", PROBLEMS, "FAILED +n3 "),
        ("sed -i s/prod/test/ n3/levee.conf", PROBLEMS, "FAILED +n3 +`cluster.name`"),
        ("echo 'max_payload: 2MB' >>n2/levee.conf", 0, "warning +n2 +differs from n1 in max_payload"),
        ("echo 'include /srv/more.conf' >>n1/levee.conf", 0, "warning +n1 .*/srv/more.conf"),
        ("echo 'server_tags: [$LEVEE_ZONE]' >>n1/levee.conf", 0, r"warning +n1 .*\$LEVEE_ZONE"),
        ("mkdir n2/old", 0, "warning +n2 +prod/n2/old is not a file"),
        ("echo , >>app.json", 0, "warning +prod/app.json is not valid JSON"),
        ("sed -i 's/\"password\": \"/&x/' ops.json", 0, "warning +prod/ops.json has a login that"),
    ] {
        home.shell(&format!("rm -r prod; cp -r good prod; cd prod; {mistake}")).await?;

        let checked = home.attempt("check").await?;

        ensure!(checked.code == code && Regex::new(row)?.is_match(&checked.stdout), "{mistake}: {checked:?}");
        assert_eq!(checked.stdout.contains("scp "), code == 0, "{mistake}");
    }
    Ok(())
}

#[tokio::test]
async fn a_refused_command_changes_nothing() -> Result<()> {
    let home = Home::new().await?;
    home.shell("cp -r prod good").await?;
    let only_app = "sed -i /account_access/d n?/levee.conf; sed -i /OPS/d accounts.conf";
    let included = r"for i in 1 2 3; do echo 'B { users [{ user: b }] }' >n$i/b.conf; done; sed -i 's/^accounts {/&\ninclude b.conf/' accounts.conf";

    for (edit, words, cause) in [
        ("", "check --dir nowhere", "name yours with --dir"),
        ("", "add-account app", "the account APP exists"),
        ("", "add-account B --user ops", "exists already, in the account OPS"),
        ("", "add-user ../x --account APP", "ASCII letters"),
        ("", "add-user ann --account app", "the accounts are APP, OPS"),
        ("", "change-password ann", "the users are app, ops"),
        ("", "remove-user app", "--yes"),
        ("", "remove-user ops -y", "account_access"),
        (only_app, "remove-user app -y", "without a login"),
        ("", "remove-account OPS -y", "system account"),
        ("", "remove-account APP -y", "without a login"),
        ("", "add-server N1=127.0.0.4", "prod/n1 exists"),
        ("", "add-server n4=127.0.0.2", "the server at 127.0.0.2"),
        ("", "remove-server n4 -y", "the servers are n1, n2, n3"),
        (included, "remove-user b -y", "edit it by hand"),
        (included, "add-account B", "exists already"),
        ("cp app.json ann.json", "add-user ann --account APP", "move it away"),
        ("echo , >>app.json", "change-password app", "prod/app.json is not valid JSON: trailing characters"),
        ("cp -r n1 n1.old", "add-account B", "prod/n1 and prod/n1.old"),
        ("echo 'nonsense: 1' >>n2/levee.conf", "renew-certs", "n2 would refuse its files"),
        (
            "echo 'accounts { OPS { users [{ user: ops }] } }' >>n2/levee.conf",
            "add-account B",
            "would drop users or permissions",
        ),
        (
            "cp accounts.conf n2/own.conf; sed -i s/accounts.conf/own.conf/ n2/levee.conf",
            "add-account B",
            "has other accounts",
        ),
        ("rm certs/ca.key", "add-server n4=127.0.0.4", "ca.key"),
        ("rm -r certs", "renew-certs", "certs/ca.pem"),
        ("cp ../other/n2/n2.* n2", "renew-certs", "not from the authority"),
    ] {
        if edit.contains("other") {
            levee(home.0.path(), &["init", "--name", "other", "n2=127.0.0.2"]).await?;
        }
        home.shell(&format!("rm -r prod; cp -r good prod; cd prod; {edit}")).await?;

        home.refuses(words, cause).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_printed_lines_quote_the_directory() -> Result<()> {
    let home = Home::new().await?;
    home.shell(r#"mv prod "ann's a:b""#).await?;

    let printed = levee(home.0.path(), &["config", "renew-certs", "--dir", "ann's a:b/"]).await?.stdout;

    let line =
        printed.lines().find(|line| line.contains("n2") && line.contains("scp")).context("no line for n2")?;
    let copied = home.shell(&format!("scp() {{ ls \"$2/n2.key\"; }}; ssh() {{ :; }}; {line}")).await?;
    assert_eq!(copied, "./ann's a:b/n2/n2.key\n");
    Ok(())
}
