//! What survives: power that goes for all nodes at once, processes that die at any moment, damaged files, a full disk.

mod damage;
mod facts;
mod file_limit;
mod full_disk;
mod killed;
mod load;
mod moments;
mod old_store;
mod power_cut;
mod refused_start;
mod republished;
mod site;
