//! Recovery tests: simultaneous power loss on all nodes, crashes at any point, corrupt files and a full disk.

mod corrupt_table;
mod damage;
mod early_acks;
mod encryption;
mod facts;
mod file_limit;
mod full_disk;
mod incremental;
mod killed;
mod load;
mod moments;
mod offline;
mod old_store;
mod power_cut;
mod refused_start;
mod repair;
mod republished;
mod scrub;
mod secure_delete;
mod self_repair;
mod site;
