//! A server with TLS, and clients that trust it. Certificates are generated on demand.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use async_nats::{Client, ConnectOptions};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose};

use crate::cluster::{Cluster, Setup};
use crate::place::Dir;
use crate::program::Program;
use crate::wait::PATIENCE;

/// A certificate authority (CA).
type Authority = CertifiedIssuer<'static, KeyPair>;

/// One node with a certificate of its own.
#[derive(Debug)]
pub struct Secured {
    /// The node.
    pub cluster: Cluster,
    authority: Authority,
    dir: Dir,
}

/// A certificate and its key, PEM.
#[derive(Clone, Debug)]
pub struct Files {
    /// The certificate.
    pub certificate: PathBuf,
    /// Its key.
    pub key: PathBuf,
}

impl Files {
    fn of(dir: &Dir, name: &str) -> Self {
        let file = |kind: &str| dir.path().join(format!("{name}.{kind}"));
        Self { certificate: file("pem"), key: file("key") }
    }
}

impl Secured {
    /// Starts a node with client TLS, and with additional lines in its `tls` block and its configuration.
    ///
    /// # Errors
    /// When it does not become ready.
    pub async fn start(program: Option<Program>, tls: &str, extra: &str) -> Result<Self> {
        let dir = Dir::new("certificates")?;
        let authority = certify_server(&dir)?;
        let (ca, server) = (Files::of(&dir, "ca"), Files::of(&dir, "server"));
        let extra = format!(
            "tls {{\n  cert_file: \"{}\"\n  key_file: \"{}\"\n  ca_file: \"{}\"\n  {tls}\n}}\n{extra}",
            server.certificate.display(),
            server.key.display(),
            ca.certificate.display()
        );
        let mut cluster = Cluster::with(Setup { program, started: 0, extra, ..Setup::default() }).await?;
        cluster.start(0)?;
        cluster.node(0).logs("the server is ready", PATIENCE, "Server is ready").await?;
        Ok(Self { cluster, authority, dir })
    }

    /// The certificate of the CA that signed the server's.
    #[must_use]
    pub fn authority(&self) -> PathBuf {
        Files::of(&self.dir, "ca").certificate
    }

    /// Issues a certificate that the server trusts.
    ///
    /// # Errors
    /// When its files can't be written.
    pub fn certify(&self, name: &str, owner: CertificateParams) -> Result<Files> {
        certify(&self.dir, &self.authority, name, owner)
    }

    /// Replaces the server's certificate with one from a new CA.
    ///
    /// # Errors
    /// When its files can't be written.
    pub fn renew(&mut self) -> Result<()> {
        self.authority = certify_server(&self.dir)?;
        Ok(())
    }

    /// A client that trusts the server, and presents a certificate if given one.
    ///
    /// # Errors
    /// When it can not connect.
    pub async fn client(&self, own: Option<&Files>) -> Result<Client> {
        let mut options = ConnectOptions::new().add_root_certificates(self.authority()).require_tls(true);
        if let Some(own) = own {
            options = options.add_client_certificate(own.certificate.clone(), own.key.clone());
        }
        options.connect(self.cluster.node(0).url()).await.context("connect by TLS")
    }
}

/// Creates a CA and a server certificate.
fn certify_server(dir: &Dir) -> Result<Authority> {
    let mut own = CertificateParams::default();
    own.distinguished_name.push(DnType::CommonName, "authority of a test");
    own.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    own.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let authority = CertifiedIssuer::self_signed(own, KeyPair::generate()?)?;
    std::fs::write(Files::of(dir, "ca").certificate, authority.pem()).context("write a certificate")?;
    let server = CertificateParams::new(["localhost", "127.0.0.1"].map(str::to_owned))?;
    certify(dir, &authority, "server", server)?;
    Ok(authority)
}

fn certify(dir: &Dir, authority: &Authority, name: &str, mut owner: CertificateParams) -> Result<Files> {
    // Python 3.13 and later require it.
    owner.use_authority_key_identifier_extension = true;
    let (files, key) = (Files::of(dir, name), KeyPair::generate()?);
    let certificate = owner.signed_by(&key, authority)?;
    std::fs::write(&files.certificate, certificate.pem()).context("write a certificate")?;
    std::fs::write(&files.key, key.serialize_pem()).context("write a key")?;
    Ok(files)
}
