//! Exports, imports and mappings: the frames that clients receive, and the files that are accepted.

use std::process::Command;

use anyhow::{Result, ensure};
use levee_tests::place::Dir;
use levee_tests::program::Program;
use levee_tests::{skip, tools};

use crate::permissions::compare;

const ACCOUNTS: &str = r#"accounts {
  A {
    users [
      { user: a, password: a }
      { user: answer, password: answer, permissions { subscribe: ">", allow_responses: true } }
      { user: mapped, password: mapped, permissions { publish: ["old.>", "news.flash"] } }
    ]
    exports [
      { stream: "news.>" }
      { stream: "orders.*.*" }
      { stream: "secret.*", accounts: [B] }
      { stream: "own.*.>", account_token_position: 2 }
      { service: "help.*" }
      { service: feed, response_type: stream }
      { service: who }
      { service: report }
      { service: measured, latency { sampling: 100, subject: latency } }
    ]
    mappings {
      "old.*.*": "new.$2.{{wildcard(1)}}"
      again: "old.a.b"
      "split.*": "parts.{{split(1,-)}}"
      "part.*.*": "shard.{{partition(10,1)}}.$2"
      never: [{ destination: elsewhere, weight: 0 }]
      flash: "news.flash"
      report: "news.report"
    }
  }
  B {
    users [
      { user: b, password: b }
      { user: narrow, password: narrow, permissions { publish { deny: "ask.no" }, subscribe { deny: "a.news.us.>" } } }
    ]
    exports [{ stream: "a.>" }, { service: "ask.*" }]
    imports [
      { stream { account: A, subject: "news.>" }, prefix: a }
      { stream { account: A, subject: "orders.*.*" }, to: "shop.$2.$1" }
      { stream { account: A, subject: "secret.1" }, to: told }
      { stream { account: A, subject: "own.B.>" } }
      { service { account: A, subject: "help.*" }, to: "ask.*" }
      { service { account: A, subject: feed } }
      { service { account: A, subject: who }, share: true }
      { service { account: A, subject: report } }
      { service { account: A, subject: measured } }
    ]
  }
  C {
    users [{ user: c, password: c }]
    imports [
      { stream { account: A, subject: "news.eu.*" }, to: "eu.*" }
      { stream { account: A, subject: "own.C.>" } }
      { stream { account: B, subject: "a.>" }, prefix: b }
      { service { account: B, subject: "ask.*" }, to: "relay.*" }
    ]
  }
  D { users [{ user: any, password: any }], jetstream: enabled }
}
authorization { users [{ user: global, password: global }] }
mappings { top: "mapped.top" }
no_auth_user: any"#;

#[tokio::test]
async fn imports_and_mappings_match_nats_server() -> Result<()> {
    compare("imports_and_mappings_match_nats_server", ACCOUNTS, include_str!("permissions/imports.txt")).await
}

/// The settings of accounts `A` and `B`, and the error that both servers report; empty if they accept it.
const FILES: &[(&str, &str, &str)] = &[
    ("exports [{stream: 'a.>'}]", "imports [{stream {account: A, subject: 'a.*'}}]", ""),
    (
        "exports [{stream: 'a.*'}]",
        "imports [{stream {account: A, subject: 'a.>'}}]",
        "stream import not authorized",
    ),
    (
        "exports [{stream: a}]",
        "imports [{service {account: A, subject: a}}]",
        "service import not authorized",
    ),
    ("exports [{stream: a, accounts: [A]}]", "imports [{stream {account: A, subject: a}}]", "not authorized"),
    (
        "exports [{stream: '>'}, {stream: a, accounts: [A]}]",
        "imports [{stream {account: A, subject: a}}]",
        "not authorized",
    ),
    (
        "exports [{service: 'a.*', account_token_position: 2}]",
        "imports [{service {account: A, subject: 'a.C'}}]",
        "not authorized",
    ),
    (
        "exports [{service: 'a.*', account_token_position: 2}]",
        "imports [{service {account: A, subject: 'a.*'}}]",
        "not authorized",
    ),
    ("exports [{stream: a, accounts: [X]}]", "", "account not defined for stream export"),
    ("", "imports [{stream {account: X, subject: a}}]", "account not defined for stream import"),
    (
        "exports [{service: a}], imports [{service {account: B, subject: a}}]",
        "exports [{service: a}], imports [{service {account: A, subject: a}}]",
        "import forms a cycle",
    ),
    (
        "exports [{stream: '>'}], imports [{stream {account: B, subject: 'a.*'}}]",
        "exports [{stream: '>'}], imports [{stream {account: A, subject: '*.b'}}]",
        "import forms a cycle",
    ),
    (
        "exports [{service: a}], imports [{service {account: B, subject: b}}]",
        "exports [{service: b}], imports [{service {account: A, subject: a}}]",
        "",
    ),
    (
        "exports [{stream: 'a.>'}], imports [{stream {account: B, subject: 'b.>'}, prefix: b}]",
        "exports [{stream: 'b.>'}], imports [{stream {account: A, subject: 'a.>'}, prefix: a}]",
        "",
    ),
    ("exports [{service: a}], imports [{service {account: A, subject: a}, to: b}]", "", ""),
    ("exports [{service: a}]", "imports [{service {account: A, subject: a}, to: 'b.*'}]", ""),
    ("exports [{stream: a}]", "imports [{stream {account: A, subject: a}, prefix: 'p.*'}]", "wildcard"),
    (
        "exports [{stream: 'a.*.*'}]",
        "imports [{stream {account: A, subject: 'a.*.*'}, to: 'b.$1'}]",
        "wildcard",
    ),
    ("exports [{stream: a, response_type: stream}]", "", "non-service"),
    ("exports [{service: a, response_type: many}]", "", "Unknown response type"),
    ("exports [{service: a, latency {sampling: 101, subject: l}}]", "", "sampling"),
    ("mappings {a: [{dest: b, weight: 60}, {dest: c, weight: 41}]}", "", "total weight needs to be <= 100"),
    ("mappings {a: [{dest: b, weight: 60}, {dest: c, weight: 100, cluster: east}]}", "", ""),
    ("mappings {a: [{dest: b}]}", "", "Missing weight"),
    ("mappings {'a.*': 'b.$2'}", "", "wildcard index out of range"),
    ("mappings {'a.*': 'b.{{nothing(1)}}'}", "", "unknown function"),
];

/// As [`FILES`], for Levee only. nats-server checks these while it iterates over a Go map, so it accepts them in some runs.
const ALWAYS_REFUSED: &[(&str, &str, &str)] = &[(
    "exports [{stream: a}]",
    "imports [{stream {account: A, subject: a}, prefix: p, to: b}]",
    "'prefix' and a 'to'",
)];

#[test]
fn the_same_exports_imports_and_mappings_are_refused_at_load() -> Result<()> {
    let Some(reference) = tools::nats_server() else {
        return skip::missing("the_same_exports_imports_and_mappings_are_refused_at_load", "no nats-server");
    };
    let dir = Dir::new("imports")?;
    let file = dir.path().join("accounts.conf");
    let mut wrong = Vec::new();
    let subject = Program::subject()?;
    let compared = FILES.iter().flat_map(|case| [(&reference, case), (&subject, case)]);
    let ours = ALWAYS_REFUSED.iter().filter(|_| subject.is_levee()).map(|case| (&subject, case));
    for (program, (a, b, error)) in compared.chain(ours) {
        std::fs::write(&file, format!("accounts {{\n A {{ {a} }}\n B {{ {b} }}\n}}\n"))?;
        let output = Command::new(program.path()).arg("-t").arg("-c").arg(&file).output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        if output.status.success() != error.is_empty() || !said.contains(error) {
            wrong.push(format!("{}: {a} / {b}: {said}", program.path().display()));
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}
