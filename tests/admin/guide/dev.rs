//! Runs pages from top to bottom, each in one shell and against a fresh `levee dev`.

use anyhow::Result;

use super::operator::Operator;
use crate::manual;

macro_rules! pages {
    ($($test:ident: $page:literal),+ $(,)?) => {
        pub(super) const PAGES: &[&str] = &[$($page),+];
        $(
            #[tokio::test]
            async fn $test() -> Result<()> {
                follow(concat!("guide::dev::", stringify!($test)), $page).await
            }
        )+
    };
}

pages! {
    the_examples_of_concepts_work: "start/concepts.md",
    the_tasks_of_streams_work: "build/streams.md",
    the_examples_in_the_reference_of_streams_work: "reference/streams.md",
    the_tasks_of_options_work: "build/options.md",
    the_tasks_of_consumers_work: "build/consumers.md",
    the_task_of_the_audit_log_works: "operate/audit.md",
    the_task_of_erase_works: "operate/erase.md",
}

async fn follow(test: &'static str, page: &str) -> Result<()> {
    let Some(mut operator) = Operator::start(test).await? else { return Ok(()) };
    operator.run("levee/deploy/nats-cli; PATH=$PATH:~/.cache/levee/bin").await?;
    let log = r#""$MACHINE/log""#;
    operator
        .start_job("levee dev", log, &format!("cat {log}; grep '^Stop: Ctrl-C' {log}; levee status"))
        .await?;

    operator.perform(&manual::steps(page)?).await
}
