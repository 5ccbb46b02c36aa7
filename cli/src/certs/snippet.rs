//! What `levee certs` prints: the files that it wrote, and the configuration that uses them.

use std::path::Path;

use super::directory::Issued;
use super::{Directory, Subject};

/// A path as a string of the configuration format.
pub(crate) fn quoted(path: &Path) -> String {
    format!("\"{}\"", path.display().to_string().replace('\\', "\\\\").replace('"', "\\\""))
}

/// The `tls` block of a server, with `indent` before each line. Routes and links take the same one.
pub(crate) fn tls_block(directory: &Directory, subject: &Subject, indent: &str) -> String {
    let own = directory.pair(subject);
    let [certificate, key, authority] =
        [own.certificate, own.key, directory.authority().certificate].map(|path| quoted(&path));
    format!(
        "{indent}tls {{\n{indent}  cert_file: {certificate}\n{indent}  key_file: {key}\n{indent}  ca_file: {authority}\n{indent}}}"
    )
}

pub(super) fn report(directory: &Directory, subjects: &[Subject], issued: &Issued) -> String {
    let authority = directory.authority();
    let verb = if issued.is_new_authority { "Created" } else { "Reused" };
    let mut lines = vec![
        format!("{verb} the authority {}.", authority.certificate.display()),
        format!("Keep {} private. No server needs it.", authority.key.display()),
        String::new(),
        format!("Certificates, each with a .key file beside it, valid until {}:", issued.not_after.date()),
    ];
    for subject in subjects {
        lines.push(format!(
            "  {}  {}",
            directory.pair(subject).certificate.display(),
            subject.names().join(" ")
        ));
    }
    for of_site in subjects.chunk_by(|one, next| one.site == next.site) {
        let first = &of_site[0];
        let others =
            if of_site.len() > 1 { " The others differ in server_name and in their two files." } else { "" };
        lines.push(format!(
            "\nMerge this into the configuration of server {} of site {}.{others}\n",
            first.server, first.site
        ));
        lines.push(configuration(directory, first, issued));
    }
    lines.join("\n") + "\n"
}

fn configuration(directory: &Directory, subject: &Subject, issued: &Issued) -> String {
    let Subject { site, server, .. } = subject;
    let cluster =
        format!("server_name: \"{server}\"\ncluster {{\n{}\n}}", tls_block(directory, subject, "  "));
    let remote =
        |other| format!("      {{ site: \"{other}\", urls: [\"quic://HOST:7722\"] }}  # its servers\n");
    let remotes: String =
        issued.sites.iter().filter(|other| !other.eq_ignore_ascii_case(site)).map(remote).collect();
    if remotes.is_empty() {
        return cluster;
    }
    format!(
        "{cluster}\njetstream {{ domain: \"{site}\" }}\nlevee {{\n  links {{\n    listen: \"0.0.0.0:7722\"\n{}\n    \
         remotes: [\n{remotes}    ]\n  }}\n}}",
        tls_block(directory, subject, "    ")
    )
}
