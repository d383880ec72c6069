//! The syntax tree of a template.

use super::functions;
use crate::json::Value;
use std::collections::BTreeMap;

/// A template's body, and the templates that it defines.
#[derive(Debug)]
pub(super) struct Tree {
    pub(super) body: Vec<Node>,
    pub(super) defined: BTreeMap<String, Vec<Node>>,
}

#[derive(Debug)]
pub(super) enum Node {
    Text(String),
    Action(Pipe),
    If {
        test: Pipe,
        then: Vec<Self>,
        otherwise: Vec<Self>,
    },
    With {
        value: Pipe,
        then: Vec<Self>,
        otherwise: Vec<Self>,
    },
    Range {
        over: Pipe,
        body: Vec<Self>,
        otherwise: Vec<Self>,
    },
    /// `{{template "name" data}}`.
    Include {
        name: String,
        data: Option<Pipe>,
    },
    Break,
    Continue,
}

/// Commands joined by `|`, optionally assigned to variables.
#[derive(Debug)]
pub(super) struct Pipe {
    pub(super) variables: Vec<String>,
    /// `=` instead of `:=`.
    pub(super) assigns: bool,
    pub(super) commands: Vec<Vec<Term>>,
}

/// An operand with its 1-based line and 0-based byte column.
#[derive(Debug)]
pub(super) struct Term {
    pub(super) kind: TermKind,
    /// Field names read from it, outermost first.
    pub(super) fields: Vec<String>,
    pub(super) line: usize,
    pub(super) column: usize,
}

#[derive(Debug)]
pub(super) enum TermKind {
    Dot,
    Variable(String),
    Function(String),
    Literal(Value),
    Paren(Box<Pipe>),
}

impl Term {
    /// Returns the term's source text, for error messages.
    pub(super) fn source(&self) -> String {
        let head = match &self.kind {
            TermKind::Dot if self.fields.is_empty() => ".".to_owned(),
            TermKind::Dot => String::new(),
            TermKind::Variable(name) => format!("${name}"),
            TermKind::Function(name) => name.clone(),
            TermKind::Literal(Value::String(s)) => format!("{s:?}"),
            TermKind::Literal(value) => functions::go_text(value),
            TermKind::Paren(_) => "(...)".to_owned(),
        };
        self.fields
            .iter()
            .fold(head, |text, field| format!("{text}.{field}"))
    }
}
