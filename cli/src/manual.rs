//! `levee completions` and `levee man-pages`, which are generated from the definitions of the commands.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Arg, ArgAction, Command, CommandFactory as _, ValueHint};
use clap_mangen::Man;
use levee_config::LEVEE_VERSION;

use crate::serve::{self, Name};
use crate::table::print;

const SERVE: &str = "serve";

/// Print a shell's completion script.
#[derive(Debug, clap::Args)]
pub(crate) struct Completions {
    /// The shell.
    shell: clap_complete::Shell,
}

impl Completions {
    pub(crate) fn run(self) -> ExitCode {
        let flags = serve_flags(&serve::usage(Name::Levee));
        let mut command = crate::Arguments::command().mut_subcommand(SERVE, |serve| serve.args(flags));
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "levee", &mut script);
        print(&String::from_utf8_lossy(&script));
        ExitCode::SUCCESS
    }
}

/// Write a man page for each command.
#[derive(Debug, clap::Args)]
pub(crate) struct ManPages {
    /// Where the pages go, such as /usr/local/share/man/man1.
    dir: PathBuf,
}

impl ManPages {
    pub(crate) fn run(self) -> ExitCode {
        crate::run("man-pages", async move {
            std::fs::create_dir_all(&self.dir).with_context(|| format!("create {}", self.dir.display()))?;
            let mut command = crate::help::command().disable_help_subcommand(true);
            command.build();
            write_pages(&command, &self.dir)
        })
    }
}

fn write_pages(command: &Command, dir: &Path) -> anyhow::Result<()> {
    let man = Man::new(command.clone()).source(format!("levee {LEVEE_VERSION}")).manual("Levee Manual");
    let mut page = Vec::new();
    if command.get_name() == SERVE {
        // Its flags follow Go's conventions, so clap does not know them.
        man.render_title(&mut page)?;
        man.render_name_section(&mut page)?;
        let usage = serve::usage(Name::Levee).replace('\\', "\\e").replace('-', "\\-");
        page.extend(format!(".SH SYNOPSIS\n.nf\n{usage}\n.fi\n").bytes());
    } else {
        man.render(&mut page)?;
    }
    let path = dir.join(man.get_filename());
    std::fs::write(&path, page).with_context(|| format!("write {}", path.display()))?;
    command.get_subcommands().try_for_each(|subcommand| write_pages(subcommand, dir))
}

/// The flags in the usage text of `levee serve`, each by its first long name and its single letter.
fn serve_flags(usage: &str) -> Vec<Arg> {
    let flag = |line: &str| {
        let is_syntax = |word: &&str| word.starts_with(['-', '<']) || word.ends_with('>');
        let words = || line.split([' ', ',']).filter(|word| !word.is_empty());
        let syntax: Vec<&str> = words().take_while(is_syntax).collect();
        let long = syntax.iter().find_map(|word| word.strip_prefix("--"));
        let short = syntax.iter().find_map(|word| word.strip_prefix('-')?.parse::<char>().ok());
        let id = long.map(str::to_owned).or_else(|| short.map(String::from))?;
        let help = line.split_once(syntax.last()?)?.1.trim().to_owned();
        // clap takes only static names, and the process ends after this command.
        let id: &'static str = id.leak();
        let arg = Arg::new(id).short(short).long(long.map(|_| id)).help(help);
        Some(match syntax.iter().find(|word| word.starts_with('<')) {
            Some(&"<file>") => arg.value_hint(ValueHint::FilePath),
            Some(&"<dir>") => arg.value_hint(ValueHint::DirPath),
            Some(_) => arg.value_hint(ValueHint::Other),
            None => arg.action(ArgAction::SetTrue),
        })
    };
    usage.lines().map(str::trim).filter(|line| line.starts_with('-')).filter_map(flag).collect()
}
