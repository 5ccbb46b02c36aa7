//! The meta group on this node, and whole nodes for tests.

#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use levee_jetstream_base::meta::{Meta, bootstrap, machine};

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use levee_protocol::ids::NodeId;
    use levee_raft::LocalNetwork;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_copy_catches_up_on_contact_with_the_leader_even_without_new_entries() {
        let network = LocalNetwork::new(7);
        let nodes = testing::three(&network).await;
        let (away, disk) = nodes.iter().find(|(node, _)| !testing::leads(node)).unwrap();
        away.groups().shutdown().await;

        let back = testing::lonely(away.node(), disk, &network);
        testing::open_meta(&back, &[1, 2, 3].map(NodeId)).await;
        tokio::time::timeout(Duration::from_secs(10), back.meta().catch_up()).await.unwrap();

        assert!(*back.meta().caught_up().borrow());
    }
}
