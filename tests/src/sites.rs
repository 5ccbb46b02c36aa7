//! Linked sites: clusters with a JetStream domain each, joined by `levee { links { } }`.
//!
//! ```text
//! let mut plan = Plan::new(3, 1).proxied();
//! plan.site("east").remote("west").urls = Urls::None;
//! let mut sites = Sites::with(plan).await?;
//! sites.west.linked_to("east").await?;
//! sites.proxy().cut();
//! sites.east.kill()?;
//! ```

mod certificates;
mod contents;
mod overwrites;
mod plan;
mod proxy;
mod route;
mod site;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};

pub use self::certificates::{Certificate, Certificates};
pub use self::contents::{Message, contents, equal_contents};
pub use self::overwrites::Overwrites;
pub use self::plan::{Plan, Remote, SitePlan, Urls};
pub use self::proxy::{Faults, Proxy};
pub use self::route::{ATTEMPT_TIMEOUT, Route, Side};
pub use self::site::{Output, Site, accounts_block};
use crate::ports::Port;

/// The sites of one test.
#[derive(Debug)]
pub struct Sites {
    /// The site `east`.
    pub east: Site,
    /// The site `west`.
    pub west: Site,
    /// The sites added by [`Plan::with_site`], in order.
    pub others: Vec<Site>,
    /// The CA that all sites trust.
    pub certificates: Certificates,
    proxies: BTreeMap<Pair, Proxy>,
}

/// The names of two sites, in alphabetical order.
type Pair = [&'static str; 2];

impl Sites {
    /// Starts `east` and `west` with these numbers of servers, and waits until each reaches the other.
    ///
    /// # Errors
    /// When a site does not become ready or the link does not come up.
    pub async fn linked(east: usize, west: usize) -> Result<Self> {
        let sites = Self::with(Plan::new(east, west)).await?;
        sites.wait_for_link().await?;
        Ok(sites)
    }

    /// Starts the sites of `plan` and waits until each is ready. Does not wait for links, which may be meant
    /// to fail.
    ///
    /// # Errors
    /// When a site does not become ready.
    pub async fn with(plan: Plan) -> Result<Self> {
        let certificates = Certificates::new()?;
        let mut ports = BTreeMap::new();
        for site in &plan.sites {
            ports.insert(site.name, (0..site.nodes).map(|_| Port::take()).collect::<Result<Vec<_>>>()?);
        }
        let listeners: BTreeMap<&'static str, Vec<SocketAddr>> =
            ports.iter().map(|(name, ports)| (*name, ports.iter().map(loopback).collect())).collect();

        let mut proxies = BTreeMap::new();
        let mut sites = Vec::new();
        for site in &plan.sites {
            let mut dialed = listeners.clone();
            for (other, addresses) in &mut dialed {
                if plan.proxied && *other != site.name {
                    let proxy = proxies.entry(pair(site.name, other)).or_insert_with(Proxy::default);
                    *addresses = addresses.iter().map(|to| proxy.forward(*to)).collect::<Result<_>>()?;
                }
            }
            let ports = ports.remove(site.name).context("two sites have the same name")?;
            certificates.issue(site.name, &site.certificate)?;
            sites.push(Site::new(site.clone(), &plan.accounts, &certificates, ports, dialed).await?);
        }

        // All servers start before any is waited for, so that the elections overlap.
        for site in sites.iter_mut().filter(|site| site.plan().started) {
            site.start()?;
        }
        for site in &mut sites {
            if site.plan().started {
                site.cluster.ready().await?;
            }
        }
        ensure!(sites.len() >= 2, "a plan begins with east and west");
        let (east, west) = (sites.remove(0), sites.remove(0));
        Ok(Self { east, west, others: sites, certificates, proxies })
    }

    /// Waits until every running server of `east` and `west` reaches the other site's JetStream API.
    ///
    /// # Errors
    /// When one does not.
    pub async fn wait_for_link(&self) -> Result<()> {
        self.east.linked_to("west").await?;
        self.west.linked_to("east").await
    }

    /// The proxy between `east` and `west`.
    ///
    /// # Panics
    /// When the plan was not [`Plan::proxied`].
    #[must_use]
    pub fn proxy(&self) -> &Proxy {
        self.proxy_between("east", "west")
    }

    /// The proxy that carries all traffic between two sites, in both directions.
    ///
    /// # Panics
    /// When the plan was not [`Plan::proxied`], or lacks one of the sites.
    #[must_use]
    pub fn proxy_between(&self, one: &'static str, other: &'static str) -> &Proxy {
        self.proxies.get(&pair(one, other)).expect("the plan is proxied and has both sites")
    }
}

fn pair(one: &'static str, other: &'static str) -> Pair {
    [one.min(other), one.max(other)]
}

fn loopback(port: &Port) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port.number()).into()
}
