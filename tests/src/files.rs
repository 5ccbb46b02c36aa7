//! Searches of a server's files.

use std::path::{Path, PathBuf};

use anyhow::Result;
use regex::bytes::Regex;

/// The files below `dir` that contain `text`.
///
/// # Errors
/// When one can not be read, for example because the server has just deleted it.
pub fn files_containing(dir: &Path, text: &str) -> Result<Vec<PathBuf>> {
    let pattern = Regex::new(&regex::escape(text))?;
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files_containing(&path, text)?);
        } else if pattern.is_match(&std::fs::read(&path)?) {
            found.push(path);
        }
    }
    Ok(found)
}
