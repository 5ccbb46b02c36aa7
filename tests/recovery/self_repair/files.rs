//! Finds and damages the store files that hold a message.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use levee_tests::disk::{files, flip, truncate};

/// Compression may replace parts of a marker, so any piece of this length counts.
const PIECE: usize = 8;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum FileKind {
    ValueLog,
    Table,
    WriteAheadLog,
    Manifest,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Harm {
    Flip,
    Truncate,
    Delete,
}

/// The write-ahead log file with the highest number. Each flush begins a new one.
pub(super) fn newest_log(store: &Path) -> Option<PathBuf> {
    let paths = std::fs::read_dir(store.join("jetstream/db")).ok()?.flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "log")).max()
}

impl FileKind {
    /// Damages every file of this kind that holds `marker`, at the marker. The MANIFEST is damaged in its
    /// middle. Fails if there is no such file.
    pub(super) fn damage(self, store: &Path, marker: &str, harm: Harm) -> Result<()> {
        let targets = self.targets(&store.join("jetstream"), marker)?;
        ensure!(!targets.is_empty(), "no file of kind {self:?} holds {marker}");
        for (file, offset) in targets {
            match harm {
                Harm::Flip => flip(&file, offset, 2)?,
                Harm::Truncate => truncate(&file, file.metadata()?.len() - offset)?,
                Harm::Delete => std::fs::remove_file(&file)?,
            }
        }
        Ok(())
    }

    fn targets(self, dir: &Path, marker: &str) -> Result<Vec<(PathBuf, u64)>> {
        let (dir, extension) = match self {
            Self::ValueLog => (dir.join("values"), "values"),
            Self::Table => (dir.join("db"), "sst"),
            Self::WriteAheadLog => (dir.join("db"), "log"),
            Self::Manifest => {
                let name = std::fs::read_to_string(dir.join("db/CURRENT")).context("CURRENT")?;
                let file = dir.join("db").join(name.trim());
                let middle = file.metadata()?.len() / 2;
                return Ok(vec![(file, middle)]);
            }
        };
        let pieces: Vec<String> = marker
            .as_bytes()
            .as_chunks::<PIECE>()
            .0
            .iter()
            .map(|piece| String::from_utf8_lossy(piece).into())
            .collect();
        let pieces = regex::bytes::Regex::new(&pieces.join("|"))?;
        let locate = |(file, _): (PathBuf, u64)| {
            file.extension().filter(|found| *found == extension)?;
            let offset = pieces.find(&std::fs::read(&file).ok()?)?.start();
            Some((file, offset as u64))
        };
        Ok(files(&dir)?.into_iter().filter_map(locate).collect())
    }

    /// The log line of a server that has found and repaired damage of this kind.
    pub(super) fn repaired(self, was_running: bool) -> &'static str {
        match self {
            Self::ValueLog => "HURT.*repaired",
            // A running server still has the rows in memory.
            Self::WriteAheadLog if was_running => "(?s)write-ahead log.*salvaged the store",
            Self::Manifest if was_running => "(?s)MANIFEST.*salvaged the store",
            // It may also have the table's rows in its cache, or the deleted file open.
            Self::Table if was_running => {
                r"HURT': this server's replica was rebuilt|(?s)\.sst.*no rows were lost"
            }
            Self::Table | Self::WriteAheadLog | Self::Manifest => "HURT': this server's replica was rebuilt",
        }
    }
}
