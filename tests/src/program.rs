//! Selection of the server under test.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};

/// The environment variable that names a server to test instead of the one built with the tests.
pub const SUBJECT: &str = "LEVEE_SUBJECT";

/// A server program.
#[derive(Clone, Debug)]
pub struct Program {
    path: PathBuf,
    levee: bool,
    memory: Option<&'static str>,
}

impl Program {
    /// The server under test: `LEVEE_SUBJECT`, the `LEVEE_BINARY` that `deploy/test` has built, or `levee` in the
    /// build directory of the tests.
    ///
    /// # Errors
    /// When it does not exist.
    pub fn subject() -> Result<Self> {
        match std::env::var_os(SUBJECT).or_else(|| std::env::var_os("LEVEE_BINARY")) {
            Some(path) => Self::at(Path::new(&path)),
            None => {
                let tests = std::env::current_exe().context("where the tests are")?;
                let build = tests.ancestors().find(|dir| dir.ends_with("build"));
                let built = build.map(|build| build.with_file_name("levee"));
                let built = built.context("the tests are not in a build directory")?;
                let program = Self::at(&built).context("build it first, as deploy/test does")?;
                // As under deploy/test, so that the caches do not depend on the machine.
                Ok(Self { memory: Some("2GiB"), ..program })
            }
        }
    }

    /// The server at `path`. It is identified by its canonical file name, because Levee can also be linked as
    /// `nats-server`.
    ///
    /// # Errors
    /// When there is none.
    pub fn at(path: &Path) -> Result<Self> {
        let real = path.canonicalize().with_context(|| format!("no server at {}", path.display()))?;
        let Some(name) = real.file_name() else { bail!("no server at {}", real.display()) };
        let levee = name == "levee";
        Ok(Self { path: path.to_owned(), levee, memory: None })
    }

    /// Whether this is Levee. Tests of guarantees beyond nats-server's check this.
    #[must_use]
    pub fn is_levee(&self) -> bool {
        self.levee
    }

    /// The program's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The command that serves `config`.
    #[must_use]
    pub fn serve(&self, config: &Path) -> Command {
        let mut command = Command::new(&self.path);
        let by_own_name = self.path.file_name().is_some_and(|name| name == "levee");
        if by_own_name {
            command.arg("serve");
        }
        command.arg("-c").arg(config).envs(self.memory.map(|memory| ("GOMEMLIMIT", memory)));
        command
    }
}
