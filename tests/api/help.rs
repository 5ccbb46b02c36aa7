//! The help texts of the `levee` command.

use anyhow::Result;
use levee_tests::program::Program;
use levee_tests::{skip, tools};
use tokio::process::Command;

#[tokio::test]
async fn help_serve_lists_the_flags_of_the_server() -> Result<()> {
    let program = Program::subject()?;
    if !program.is_levee() {
        skip::not_claimed("levee help", "it is Levee's command");
        return Ok(());
    }

    let help = tools::output(Command::new(program.path()).args(["help", "serve"])).await?;

    assert!(help.contains("--store_dir"), "{help}");
    assert_eq!(help, tools::output(Command::new(program.path()).args(["serve", "--help"])).await?);
    Ok(())
}
