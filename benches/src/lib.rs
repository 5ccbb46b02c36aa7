//! Load generation for NATS servers: a low-overhead raw-protocol client, server processes with resource
//! accounting, and the workloads (rows) that the `compare` binary runs alternately against Levee and
//! nats-server.
//!
//! | module | contents |
//! |---|---|
//! | [`client`] | a connection that speaks just enough of the protocol |
//! | [`servers`] | the server processes of one side, fresh for each run |
//! | [`process`] | resource use of processes and the machine, from the operating system |
//! | [`disk`] | the cost of synced writes without a server, and machine pauses |
//! | [`pace`] | the schedule of an open loop, and latency relative to it |
//! | [`messages`] | generated messages |
//! | [`setup`] | streams and consumers |
//! | [`figures`] | the measured quantities, and one run's results |
//! | [`load`] | the load generators |
//! | [`rows`] | the rows of the comparison |
//! | [`sweeps`] | the rows of the charts |
//! | [`everyday`] | everyday calls on emulated disks and networks, for the `everyday` binary |
//! | [`sites`] | replication between two sites, for the `sites` binary |
//! | [`gateway`] | the event gateway, for the `gateway` binary |
//! | [`mqtt`] | MQTT, for the `mqtt` binary |
//! | [`scale`] | large streams, for the `scale` binary |
//! | [`tiering`] | tiered streams, for the `tiering` binary |
//! | [`backup`] | backups and restores, for the `backup` binary |
//! | [`clusters`] | larger clusters, for the `clusters` binary |
//! | [`ceilings`] | the serial stages that would limit large machines, for the `ceilings` binary |
//! | [`impairments`] | bad disks and broken links, for the `failover` binary |
//! | [`power_cut`] | what a power cut loses, for the `failover` binary |
//! | [`results`] | runs as lines of JSON |
//! | [`micro`] | individual components, for timing and for counting instructions |
//! | [`report`] | medians, ratios, tables, charts, the results page |

pub mod backup;
pub mod ceilings;
pub mod clusters;
pub mod disk;
pub mod everyday;
pub mod figures;
pub mod gateway;
pub mod impairments;
pub mod load;
pub mod messages;
pub mod micro;
pub mod mqtt;
pub mod options;
pub mod pace;
pub mod power_cut;
pub mod process;
pub mod report;
pub mod results;
pub mod rows;
pub mod scale;
pub mod scrape;
pub mod servers;
pub mod setup;
pub mod sites;
pub mod sweeps;
pub mod tiering;

pub use levee_tests::blocking as client;
