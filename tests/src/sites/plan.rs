//! Which sites a test starts and how they are configured.

use super::Certificate;

/// The sites to start. By default each site lists every other with all its URLs.
#[derive(Clone, Debug)]
pub struct Plan {
    pub(super) sites: Vec<SitePlan>,
    pub(super) accounts: Vec<&'static str>,
    pub(super) proxied: bool,
}

impl Plan {
    /// The sites `east` and `west`, with these numbers of servers.
    #[must_use]
    pub fn new(east: usize, west: usize) -> Self {
        let empty = Self { sites: Vec::new(), accounts: Vec::new(), proxied: false };
        empty.with_site("east", east).with_site("west", west)
    }

    /// Adds a site that is linked to all the others.
    #[must_use]
    pub fn with_site(mut self, name: &'static str, nodes: usize) -> Self {
        let remote = |site| Remote { accounts: self.accounts.clone(), ..Remote::new(site) };
        let remotes = self.sites.iter().map(|site| remote(site.name)).collect();
        let added = remote(name);
        for site in &mut self.sites {
            site.remotes.push(added.clone());
        }
        self.sites.push(SitePlan {
            name,
            nodes,
            remotes,
            certificate: Certificate::Valid,
            levee: String::new(),
            extra: String::new(),
            started: true,
        });
        self
    }

    /// Defines these accounts on every site and lists them in every remote; [`Remote::accounts`] narrows
    /// that.
    ///
    /// Each account has JetStream and one user, whose name and password are the account's name. A client
    /// without credentials belongs to the first account. The system account `SYS` is defined too, with such a
    /// user, but not listed.
    #[must_use]
    pub fn with_accounts(mut self, accounts: &[&'static str]) -> Self {
        self.accounts = accounts.to_vec();
        for remote in self.sites.iter_mut().flat_map(|site| &mut site.remotes) {
            remote.accounts = accounts.to_vec();
        }
        self
    }

    /// Sends the traffic between sites through a [`Proxy`](super::Proxy).
    #[must_use]
    pub fn proxied(mut self) -> Self {
        self.proxied = true;
        self
    }

    /// One site's part of the plan.
    ///
    /// # Panics
    /// When the plan has no such site.
    pub fn site(&mut self, name: &str) -> &mut SitePlan {
        self.sites.iter_mut().find(|site| site.name == name).expect("the plan has the site")
    }
}

/// The configuration of one site.
#[derive(Clone, Debug)]
pub struct SitePlan {
    pub(super) name: &'static str,
    pub(super) nodes: usize,
    /// The entries of `remotes`.
    pub remotes: Vec<Remote>,
    /// The certificate that the site starts with. [`Certificates::issue`](super::Certificates::issue)
    /// replaces it later.
    pub certificate: Certificate,
    /// More lines for the `levee` block.
    pub levee: String,
    /// More lines for the top level of each server's configuration.
    pub extra: String,
    /// Whether the servers start at once. Otherwise they wait for [`Site::restart`](super::Site::restart).
    pub started: bool,
}

impl SitePlan {
    /// The entry of `remotes` for a site.
    ///
    /// # Panics
    /// When there is none.
    pub fn remote(&mut self, site: &str) -> &mut Remote {
        self.remotes.iter_mut().find(|remote| remote.site == site).expect("the site is a remote")
    }
}

/// One entry of `remotes`.
#[derive(Clone, Debug)]
pub struct Remote {
    /// The name of the remote site.
    pub site: &'static str,
    /// Which of its servers are dialed.
    pub urls: Urls,
    /// The accounts that may cross. If empty, the option is left out.
    pub accounts: Vec<&'static str>,
    /// More options, such as `max_bandwidth: 1MB`.
    pub extra: String,
}

impl Remote {
    /// A remote with all its URLs and no other option.
    #[must_use]
    pub fn new(site: &'static str) -> Self {
        Self { site, urls: Urls::All, accounts: Vec::new(), extra: String::new() }
    }
}

/// The `urls` of a remote.
#[derive(Clone, Debug)]
pub enum Urls {
    /// Every server of the remote site.
    All,
    /// The servers with these indexes.
    Only(Vec<usize>),
    /// The servers of another site, for a remote that is not what it is configured to be.
    Of(&'static str),
    /// No `urls`: the remote site is behind NAT and dials this one.
    None,
}
