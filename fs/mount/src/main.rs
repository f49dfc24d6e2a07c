//! `spline-mount`, also installed as `mount.spline`: the command, and both processes of a mount.

use spline_mount::handover::Supervisor;
use spline_mount::pair::{Arguments, Role};
use spline_mount::{client, command, holder};
use spline_process::flags::exit_code;
use std::process::ExitCode;

fn main() -> ExitCode {
    if let Some(supervisor) = Supervisor::of_process() {
        return exit_code("spline-mount", supervisor.run());
    }

    let Some(arguments) = Arguments::of_process() else { return command::run() };
    let result = match arguments.role {
        Role::Holder => holder::run(&arguments.mount),
        Role::Client => client::run(&arguments.mount),
    };
    exit_code("spline-mount", result)
}
