//! What users type: `spline dev`, `make`, config files, and the commands of the manual.

mod cluster_page;
mod config_files;
mod dev;
mod manual;
