//! `spline dev`, the first command that a user runs, and the commands after it. One file for each
//! aspect.

mod exports;
mod lifecycle;
mod make;
mod mistakes;
mod pasted_lines;
