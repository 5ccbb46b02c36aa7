//! The files that a start needs, apart from the store and those that loading the configuration reads.

use std::path::Path;

use levee_config::Config;
use levee_config::operator::Resolver;
use rustix::fs::{Access, access};

/// A message for each that this user could not open. None is opened or created.
pub(crate) fn faults(config: &Config) -> Vec<String> {
    let mut read: Vec<(&str, &Path)> = Vec::new();
    if let Some(path) = config.levee.tiering.as_ref().and_then(|tiering| tiering.ca_file.as_deref()) {
        read.push(("levee.tiering.ca_file", path));
    }
    if let Some(Resolver::Url(url)) = config.operator.as_ref().map(|operator| &operator.resolver) {
        let paths = [&url.ca_file, &url.cert_file, &url.key_file].into_iter().flatten();
        read.extend(paths.map(|path| ("resolver_tls", Path::new(path))));
    }
    // They are read at each connection to the hub, which also expands `~`.
    let of_leaves = config.leafnodes.remotes.iter().filter_map(|remote| remote.credentials.as_deref());
    let of_leaves = of_leaves.filter(|path| !path.starts_with('~'));
    read.extend(of_leaves.map(|path| ("leafnodes.remotes.credentials", Path::new(path))));
    let unreadable = read.into_iter().filter_map(|(key, path)| {
        let error = access(path, Access::READ_OK).err()?;
        Some(format!("{key} {} can not be read: {error}", path.display()))
    });
    let written = [("log_file", &config.log.file), ("pid_file", &config.pid_file)];
    let unwritable = written.into_iter().filter_map(|(key, path)| {
        let path = path.as_deref()?;
        let error = match access(path, Access::WRITE_OK).err()? {
            rustix::io::Errno::NOENT => access(path.with_file_name("."), Access::WRITE_OK).err()?,
            error => error,
        };
        Some(format!("{key} {} can not be written: {error}", path.display()))
    });
    unreadable.chain(unwritable).collect()
}
