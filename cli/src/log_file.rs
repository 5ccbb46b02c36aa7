//! The log file and its rotation: a full file is renamed to `<name>.<time>`, as nats-server does, and the
//! oldest backups are removed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use time::OffsetDateTime;
use time::macros::format_description;

/// The open file.
pub(crate) struct LogFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    /// The size above which the file is rotated; `None` for never.
    bytes_max: Option<u64>,
    /// How many files are kept with this one; `None` for all.
    files_max: Option<usize>,
}

impl LogFile {
    pub(crate) fn open(
        path: &Path,
        bytes_max: Option<u64>,
        files_max: Option<usize>,
    ) -> anyhow::Result<Self> {
        let file = open(path).with_context(|| format!("error opening log file {}", path.display()))?;
        let bytes = file.metadata().map_or(0, |metadata| metadata.len());
        Ok(Self { path: path.to_owned(), file, bytes, bytes_max, files_max })
    }

    pub(crate) fn write(&mut self, line: &str) -> io::Result<()> {
        self.file.write_all(line.as_bytes())?;
        self.bytes += line.len() as u64;
        Ok(())
    }

    /// Rotates the file if it is full. Returns a message to log in the new file.
    pub(crate) fn rotate(&mut self, now: OffsetDateTime) -> Option<String> {
        if self.bytes <= self.bytes_max? {
            return None;
        }
        // Even on failure, the next attempt waits until as much has been written again.
        self.bytes = 0;
        let shape = format_description!("[year].[month].[day].[hour].[minute].[second].[subsecond digits:9]");
        let mut backup = self.path.clone().into_os_string();
        backup.push(format!(".{}", now.format(&shape).ok()?));
        let begun = fs::rename(&self.path, &backup).and_then(|()| open(&self.path));
        let backup = backup.display();
        match begun {
            Ok(file) => self.file = file,
            Err(error) => return Some(format!("The log could not be rotated to \"{backup}\": {error}")),
        }
        Some(match self.purge() {
            Ok(()) => format!("Rotated log, backup saved as \"{backup}\""),
            Err(error) => {
                format!("Rotated log, backup saved as \"{backup}\"; older ones could not be removed: {error}")
            }
        })
    }

    fn purge(&self) -> io::Result<()> {
        let Some(files_max) = self.files_max else { return Ok(()) };
        let (Some(dir), Some(name)) =
            (self.path.parent(), self.path.file_name().and_then(|name| name.to_str()))
        else {
            return Ok(());
        };
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        let mut backups = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let file = entry.file_name();
            let stamp = file.to_str().and_then(|file| file.strip_prefix(name)?.strip_prefix('.'));
            if stamp.is_some_and(is_stamp) {
                backups.push((entry.metadata()?.modified()?, file));
            }
        }
        // By modification time, because the end of daylight saving time repeats an hour in the names.
        backups.sort();
        let kept = files_max.saturating_sub(1);
        for (_, oldest) in backups.iter().take(backups.len().saturating_sub(kept)) {
            fs::remove_file(dir.join(oldest))?;
        }
        Ok(())
    }
}

fn open(path: &Path) -> io::Result<File> {
    // Not world-readable, because it contains data from clients.
    OpenOptions::new().create(true).append(true).mode(0o640).open(path)
}

/// Whether a name ends like that of a backup: other files of the directory are not ours.
fn is_stamp(text: &str) -> bool {
    let lens =
        text.split('.').map(|part| part.bytes().all(|byte| byte.is_ascii_digit()).then_some(part.len()));
    lens.eq([4, 2, 2, 2, 2, 2, 9].map(Some))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_log_is_rotated_and_the_oldest_backups_are_removed() {
        let dir = std::env::temp_dir().join(format!("levee-log-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("l.log.bak"), "not a backup of the log").unwrap();
        let mut log = LogFile::open(&dir.join("l.log"), Some(10), Some(3)).unwrap();

        for second in 0..5 {
            let now = OffsetDateTime::from_unix_timestamp(1_700_000_000 + second).unwrap();
            log.write("12345\n").unwrap();
            assert_eq!(log.rotate(now), None);
            log.write(&format!("line {second}\n")).unwrap();
            assert!(log.rotate(now).unwrap().starts_with("Rotated log, backup saved as "));
        }

        let mut names: Vec<_> = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        let kept = ["l.log", "l.log.2023.11.14.22.13.23.000000000", "l.log.2023.11.14.22.13.24.000000000"];
        assert_eq!(names, [&kept[..], &["l.log.bak"]].concat());
        assert_eq!(fs::read_to_string(dir.join(kept[2])).unwrap(), "12345\nline 4\n");
        fs::remove_dir_all(&dir).unwrap();
    }
}
