//! The archive. Everything that is added passes the mask.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::mask::Mask;

const NAME_CHARS_MAX: usize = 64;

/// The files of a bundle, until it is written.
pub(super) struct Bundle {
    mask: Mask,
    files: Vec<(String, String)>,
    skipped: Vec<String>,
}

/// What a written bundle has and lacks.
pub(super) struct Contents {
    pub(super) files: Vec<String>,
    /// Each with its reason.
    pub(super) skipped: Vec<String>,
}

impl Bundle {
    pub(super) const fn new(mask: Mask) -> Self {
        Self { mask, files: Vec::new(), skipped: Vec::new() }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(super) fn add_json(&mut self, path: &str, document: anyhow::Result<Value>) {
        match document {
            Ok(document) => self.files.push((path.to_owned(), format!("{:#}\n", self.mask.json(document)))),
            Err(error) => self.skip(path, &error),
        }
    }

    pub(super) fn add_text(&mut self, path: &str, text: anyhow::Result<String>) {
        match text {
            Ok(text) => self.files.push((path.to_owned(), self.mask.text(&text))),
            Err(error) => self.skip(path, &error),
        }
    }

    pub(super) fn skip(&mut self, path: &str, error: &anyhow::Error) {
        self.skipped.push(self.mask.text(&format!("{path}: {}", crate::describe(error))));
    }

    /// Writes a gzipped tar file that only its owner can read, with everything in the directory `root`.
    pub(super) fn write(mut self, path: &Path, root: &str, mut manifest: Value) -> anyhow::Result<Contents> {
        manifest["skipped"] = json!(self.skipped);
        self.add_json("manifest.json", Ok(manifest));
        let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        // A truncated archive would be mistaken for a bundle.
        self.write_archive(file, root).inspect_err(|_| drop(std::fs::remove_file(path)))?;
        Ok(Contents { files: self.files.into_iter().map(|(name, _)| name).collect(), skipped: self.skipped })
    }

    fn write_archive(&self, file: File, root: &str) -> std::io::Result<()> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for (name, text) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(now);
            archive.append_data(&mut header, format!("{root}/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()?.sync_all()
    }
}

/// A file name that is safe in any shell and file system. The number keeps names apart that differ only in replaced
/// characters.
pub(super) fn file_name(number: u32, name: &str) -> String {
    let safe = |char: char| if char.is_ascii_alphanumeric() || "-._".contains(char) { char } else { '_' };
    format!("{number}-{}", name.chars().take(NAME_CHARS_MAX).map(safe).collect::<String>())
}
