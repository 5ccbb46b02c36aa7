//! Account JWTs across a leaf link between system accounts, with Levee and nats-server on either side.

use anyhow::{Context as _, Result};
use levee_tests::cluster::{Cluster, Node, Setup};
use levee_tests::ports::Port;
use levee_tests::program::Program;
use levee_tests::skip_without;
use levee_tests::wait::{PATIENCE, wait_until};
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::issuer::{Operator, User, now, resolver_dir, sign};
use crate::leaf::nats_server;
use crate::login::{closing_errors, refused};

/// Its interval never passes in a test, so only the opening of a link can start a pull.
const FULL: &str = "type: full, allow_delete: true, interval: \"1h\"";
/// nats-server pulls only at its interval.
const FULL_OF_NATS: &str = "type: full, allow_delete: true, interval: \"200ms\"";
const CACHE: &str = "type: cache";

/// The program (Levee by default), the number of servers, and the keys of the resolver.
type Side = (Option<Program>, usize, &'static str);

/// A hub and a leaf with one operator.
struct Linked {
    operator: Operator,
    hub: Cluster,
    leaf: Cluster,
    /// All JWTs have this `iat`, as those of a script do.
    issued_at: u64,
    _port: Port,
}

/// An account with a user to revoke, and one who stays.
struct Tenant {
    key: KeyPair,
    ann: User,
    bob: User,
}

impl Linked {
    async fn start(hub: Side, leaf: Side) -> Result<Self> {
        let (operator, port) = (Operator::new(), Port::take()?);
        let (system, address) = (operator.system.public_key(), format!("127.0.0.1:{}", port.number()));
        let preload = operator.account(&operator.system, &json!({}));
        let common = format!("{}resolver_preload {{ {system}: {preload} }}", operator.config());
        let hub = start_side("hub", hub, &common, &format!("listen: \"{address}\""), "").await?;
        let remote = format!(
            "reconnect: \"100ms\", remotes: [{{ url: \"nats://{address}\", account: {system}, credentials: \"CREDS\" }}]"
        );
        let creds = User::new(&operator.system, &json!({})).creds()?;
        let leaf = start_side("edge", leaf, &common, &remote, &creds).await?;
        let linked = Self { operator, hub, leaf, issued_at: now(), _port: port };
        linked.wait_for_link().await?;
        Ok(linked)
    }

    /// A probe follows the resolvers' interest on each link.
    async fn wait_for_link(&self) -> Result<()> {
        let mut at_hub = self.operator.admin(last(&self.hub)).await?;
        for (index, node) in self.leaf.nodes().iter().enumerate() {
            let mut at_leaf = self.operator.admin(node).await?;
            at_hub.send(format!("SUB up.{index} {index}\r\n").as_bytes()).await?;
            at_leaf.send(format!("SUB down.{index} 1\r\n").as_bytes()).await?;
            at_leaf.reaches(&format!("up.{index}"), &mut [&mut at_hub]).await?;
            at_hub.reaches(&format!("down.{index}"), &mut [&mut at_leaf]).await?;
        }
        Ok(())
    }

    /// Pushes a new account.
    async fn add(&self, node: &Node) -> Result<Tenant> {
        let (key, claims) = (KeyPair::new_account(), json!({ "iat": self.issued_at }));
        self.operator.push(node, &key, &claims).await?;
        let tenant = Tenant { ann: User::new(&key, &claims), bob: User::new(&key, &claims), key };
        // The first response may have come from the other side.
        tenant.bob.login_eventually(node).await?;
        Ok(tenant)
    }

    async fn revoke_ann(&self, node: &Node, tenant: &Tenant) -> Result<()> {
        let revocations = json!({ tenant.ann.key.public_key(): self.issued_at });
        // nats-server takes a pulled JWT only if its id differs.
        let claims = json!({ "jti": "2", "iat": self.issued_at, "nats": { "revocations": revocations } });
        self.operator.push(node, &tenant.key, &claims).await
    }

    async fn delete(&self, node: &Node, tenant: &Tenant) -> Result<Value> {
        let (key, claims) =
            (&self.operator.key, json!({ "nats": { "accounts": [tenant.key.public_key()] } }));
        let request = sign("generic", key, &key.public_key(), &claims);
        self.operator.admin(node).await?.request_json("$SYS.REQ.CLAIMS.DELETE", &request).await
    }
}

async fn start_side(
    name: &'static str,
    side: Side,
    common: &str,
    leafnodes: &str,
    creds: &str,
) -> Result<Cluster> {
    let (program, nodes, resolver) = side;
    let extra = format!("{common}\nresolver {{ {resolver}, dir: \"JWTS\" }}");
    // Each server of a leaf dials, and only the first of a hub listens.
    let leafnodes = |number| if number == 1 || !creds.is_empty() { leafnodes } else { "" };
    let single = (1..=nodes)
        .map(|number| format!("server_name: {name}{number}\nleafnodes {{ {} }}", leafnodes(number)))
        .collect();
    let jetstream = "enabled: false".to_owned();
    let setup = Setup { name, program, nodes, extra, single, jetstream, started: 0, ..Setup::default() };
    let mut cluster = Cluster::with(setup).await?;
    let path = cluster.dir().join("system.creds");
    std::fs::write(&path, creds)?;
    for index in 0..nodes {
        cluster.reword(index, &[("\"JWTS\"", &format!("{:?}", resolver_dir(&cluster, index)))])?;
        if !creds.is_empty() {
            cluster.reword(index, &[("\"CREDS\"", &format!("{path:?}"))])?;
        }
        cluster.start(index)?;
    }
    Ok(cluster)
}

fn last(cluster: &Cluster) -> &Node {
    cluster.node(cluster.nodes().len() - 1)
}

async fn refused_eventually(user: &User, node: &Node) -> Result<()> {
    wait_until("the refusal", PATIENCE, async || refused(user.login(node).await).map(Some)).await
}

/// Adds, revokes and deletes on one side, and observes the other.
async fn changes_cross(linked: &Linked, from: &Node, to: &Cluster) -> Result<()> {
    let (tenant, mut clients) = (linked.add(from).await?, Vec::new());
    for node in to.nodes() {
        clients.push((tenant.ann.login_eventually(node).await?, tenant.bob.login(node).await?));
    }

    linked.revoke_ann(from, &tenant).await?;
    for ((ann, _), node) in clients.iter_mut().zip(to.nodes()) {
        assert_eq!(closing_errors(ann).await?, ["User Authentication Revoked"]);
        refused(tenant.ann.login(node).await)?;
    }
    linked.delete(from, &tenant).await?;
    for (_, bob) in &mut clients {
        closing_errors(bob).await?;
    }
    Ok(())
}

#[tokio::test]
async fn changes_cross_a_link_in_both_directions() -> Result<()> {
    skip_without!(nats_server);
    let nats = || Ok::<Side, anyhow::Error>((nats_server()?, 1, FULL));
    for (hub, leaf) in
        [((None, 2, FULL), (None, 2, FULL)), (nats()?, (None, 2, FULL)), ((None, 1, FULL), nats()?)]
    {
        let linked = Linked::start(hub, leaf).await?;

        changes_cross(&linked, last(&linked.hub), &linked.leaf).await.context("from the hub")?;
        changes_cross(&linked, linked.leaf.node(0), &linked.hub).await.context("from the leaf")?;
    }
    Ok(())
}

#[tokio::test]
async fn a_cache_looks_accounts_up_at_its_hub_and_follows_their_changes() -> Result<()> {
    skip_without!(nats_server);
    for (hub, leaf) in [(None, None), (nats_server()?, None), (None, nats_server()?)] {
        let linked = Linked::start((hub, 1, FULL), (leaf, 1, CACHE)).await?;
        let unused = linked.add(linked.hub.node(0)).await?;

        changes_cross(&linked, linked.hub.node(0), &linked.leaf).await?;

        assert!(!resolver_dir(&linked.leaf, 0).join(format!("{}.jwt", unused.key.public_key())).exists());
    }
    Ok(())
}

#[tokio::test]
async fn a_leaf_catches_up_after_its_link_was_down() -> Result<()> {
    skip_without!(nats_server);
    for (hub, leaf, resolver) in [
        (None, None, FULL),
        (None, None, CACHE),
        (nats_server()?, None, FULL),
        (nats_server()?, None, CACHE),
        (None, nats_server()?, FULL_OF_NATS),
    ] {
        let repeats_deletions = hub.is_none();
        let mut linked = Linked::start((hub, 1, FULL), (leaf, 1, resolver)).await?;
        let (old, doomed) = (linked.add(linked.hub.node(0)).await?, linked.add(linked.hub.node(0)).await?);
        old.ann.login_eventually(linked.leaf.node(0)).await?;
        doomed.ann.login_eventually(linked.leaf.node(0)).await?;
        linked.leaf.kill(0)?;
        let new = linked.add(linked.hub.node(0)).await?;
        linked.revoke_ann(linked.hub.node(0), &old).await?;
        linked.delete(linked.hub.node(0), &doomed).await?;
        // The request for the deletion has to survive this.
        linked.hub.kill(0)?;
        linked.hub.start(0)?;

        linked.leaf.start(0)?;

        let (hub, leaf) = (linked.hub.node(0), linked.leaf.node(0));
        new.ann.login_eventually(leaf).await?;
        refused_eventually(&old.ann, leaf).await?;
        old.bob.login(leaf).await?;
        refused(old.ann.login(hub).await).context("the leaf's copy undid the revocation")?;
        if repeats_deletions {
            let file = format!("{}.jwt", doomed.key.public_key());
            let has_it = |cluster| resolver_dir(cluster, 0).join(&file).exists();
            wait_until("the deletion", PATIENCE, async || Ok((!has_it(&linked.leaf)).then_some(()))).await?;
            assert!(!has_it(&linked.hub), "the leaf's copy undid the deletion");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_hub_takes_a_leafs_revocations_but_not_its_deletions_after_the_link_was_down() -> Result<()> {
    let mut linked = Linked::start((None, 1, FULL), (None, 1, FULL)).await?;
    let (old, doomed) = (linked.add(linked.leaf.node(0)).await?, linked.add(linked.leaf.node(0)).await?);
    doomed.ann.login_eventually(linked.hub.node(0)).await?;
    linked.hub.kill(0)?;
    linked.revoke_ann(linked.leaf.node(0), &old).await?;
    linked.delete(linked.leaf.node(0), &doomed).await?;

    linked.hub.start(0)?;

    let (hub, leaf) = (linked.hub.node(0), linked.leaf.node(0));
    leaf.logs("the difference", PATIENCE, "has 1 accounts that are deleted here").await?;
    refused(old.ann.login(leaf).await)?;
    refused(doomed.ann.login(leaf).await)?;
    refused_eventually(&old.ann, hub).await?;
    doomed.ann.login(hub).await.map(drop)
}
