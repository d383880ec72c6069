//! Tests of the ways in which skep reaches a board, and a bundle reaches skep.

mod board;
mod notices;
mod package;
mod scripts;
mod stick;
