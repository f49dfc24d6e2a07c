//! What users type: `spline dev`, `make`, config files, and what the manual says of them.

mod config_files;
mod dev;
mod file_modes;
mod file_systems;
mod interface;
mod logs;
mod manual;
mod operations;
mod webhooks;
