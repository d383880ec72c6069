//! Evaluates a parsed template.

use super::functions::{self, kind, truth};
use super::tree::{Kind, Node, Pipe, Term};
use super::{Context, Fault, Missing};
use crate::json::Value;

/// Work budget of one execution, in bytes. Each step costs [`STEP_BYTES`]. Without it, a short loop
/// could exhaust memory or never end.
pub(super) const BYTES_MAX: usize = 32 << 20;
const STEP_BYTES: usize = 64;

/// Why a list of nodes stopped early.
enum Flow {
    On,
    Break,
    Continue,
}

struct Evaluation<'d> {
    root: &'d Value,
    context: &'d dyn Context,
    variables: Vec<(String, Value)>,
    out: String,
    /// The remaining budget, in bytes.
    left: usize,
}

pub(super) fn execute(
    body: &[Node],
    data: &Value,
    context: &dyn Context,
    budget: &mut usize,
) -> Result<String, Fault> {
    let mut evaluation = Evaluation {
        root: data,
        context,
        variables: Vec::new(),
        out: String::new(),
        left: *budget,
    };
    evaluation.nodes(body, data)?;
    *budget = evaluation.left;
    Ok(evaluation.out)
}

impl Evaluation<'_> {
    fn nodes(&mut self, nodes: &[Node], dot: &Value) -> Result<Flow, Fault> {
        let outer = self.variables.len();
        for node in nodes {
            match self.node(node, dot)? {
                Flow::On => {}
                flow => {
                    self.variables.truncate(outer);
                    return Ok(flow);
                }
            }
        }
        self.variables.truncate(outer);
        Ok(Flow::On)
    }

    fn node(&mut self, node: &Node, dot: &Value) -> Result<Flow, Fault> {
        self.spend(STEP_BYTES)?;
        match node {
            Node::Text(text) => {
                self.spend(text.len())?;
                self.out += text;
            }
            Node::Action(pipe) => {
                let value = self.pipe(pipe, dot)?;
                if pipe.variables.is_empty() {
                    let text = self.context.shown(field_of(pipe), &value);
                    self.spend(text.len())?;
                    self.out += &text;
                } else {
                    self.bind(pipe, &pipe.variables[0], value);
                }
            }
            Node::If {
                test,
                then,
                otherwise,
            } => {
                let outer = self.variables.len();
                let value = self.bound(test, dot)?;
                let flow = self.nodes(if truth(&value) { then } else { otherwise }, dot);
                self.variables.truncate(outer);
                return flow;
            }
            Node::With {
                value,
                then,
                otherwise,
            } => {
                let outer = self.variables.len();
                let value = self.bound(value, dot)?;
                let flow = if truth(&value) {
                    self.nodes(then, &value)
                } else {
                    self.nodes(otherwise, dot)
                };
                self.variables.truncate(outer);
                return flow;
            }
            Node::Range {
                over,
                body,
                otherwise,
            } => return self.range(over, body, otherwise, dot),
            Node::Break => return Ok(Flow::Break),
            Node::Continue => return Ok(Flow::Continue),
        }
        Ok(Flow::On)
    }

    fn bound(&mut self, pipe: &Pipe, dot: &Value) -> Result<Value, Fault> {
        let value = self.pipe(pipe, dot)?;
        if let Some(name) = pipe.variables.first() {
            self.bind(pipe, name, value.clone());
        }
        Ok(value)
    }

    fn bind(&mut self, pipe: &Pipe, name: &str, value: Value) {
        let known = self.variables.iter_mut().rev().find(|(n, _)| n == name);
        match known {
            Some((_, old)) if pipe.assigns => *old = value,
            _ => self.variables.push((name.to_owned(), value)),
        }
    }

    fn range(
        &mut self,
        over: &Pipe,
        body: &[Node],
        otherwise: &[Node],
        dot: &Value,
    ) -> Result<Flow, Fault> {
        let value = self.pipe(over, dot)?;
        let pairs: Vec<(Value, Value)> = match value {
            Value::List(items) => items
                .into_iter()
                .zip(0_i64..)
                .map(|(v, i)| (i.into(), v))
                .collect(),
            Value::Map(_) => value
                .sorted_root()
                .into_iter()
                .map(|(k, v)| (k.into(), v.clone()))
                .collect(),
            Value::Null => Vec::new(),
            Value::Int(n) => {
                let bytes = usize::try_from(n).unwrap_or(0).saturating_mul(STEP_BYTES);
                self.spend(bytes)?;
                (0..n).map(|i| (i.into(), i.into())).collect()
            }
            other => {
                let term = over.commands.first().and_then(|c| c.first());
                let what = format!("range can't iterate over {}", kind(&other));
                return Err(self.at(term, &what));
            }
        };
        if pairs.is_empty() {
            return self.nodes(otherwise, dot);
        }
        for (key, value) in pairs {
            self.spend(self.variables.len())?;
            let outer = self.variables.len();
            match over.variables.as_slice() {
                [v] => self.bind(over, v, value.clone()),
                [k, v, ..] => {
                    self.bind(over, k, key);
                    self.bind(over, v, value.clone());
                }
                [] => {}
            }
            let flow = self.nodes(body, &value)?;
            self.variables.truncate(outer);
            if matches!(flow, Flow::Break) {
                break;
            }
        }
        Ok(Flow::On)
    }

    fn pipe(&mut self, pipe: &Pipe, dot: &Value) -> Result<Value, Fault> {
        let mut piped: Option<Value> = None;
        for command in &pipe.commands {
            piped = Some(self.command(command, piped, dot)?);
        }
        Ok(piped.unwrap_or_default())
    }

    fn command(
        &mut self,
        terms: &[Term],
        piped: Option<Value>,
        dot: &Value,
    ) -> Result<Value, Fault> {
        let searched = self.variables.len();
        self.spend(terms.iter().map(|term| searched + steps_of(term)).sum())?;
        let Some((first, rest)) = terms.split_first() else {
            return Ok(Value::Null);
        };
        if let Kind::Function(name) = &first.kind {
            let mut arguments = Vec::with_capacity(rest.len() + 1);
            for term in rest {
                let argument = self.term(term, dot)?;
                let decides = functions::decides(name, &argument);
                arguments.push(argument);
                if decides {
                    return self.call(first, name, &arguments);
                }
            }
            arguments.extend(piped);
            return self.call(first, name, &arguments);
        }
        if first.fields.last().is_some_and(|f| f == "Label")
            && (!rest.is_empty() || piped.is_some())
        {
            let key = match rest.first() {
                Some(term) => self.term(term, dot)?,
                None => piped.clone().unwrap_or_default(),
            };
            if let Some(label) = self.context.label(self.root, key.str()) {
                return Ok(label);
            }
        }
        if !rest.is_empty() || piped.is_some() {
            return Err(self.at(Some(first), "can't give argument to non-function"));
        }
        self.term(first, dot)
    }

    /// Calls the function that a term names.
    fn call(&mut self, term: &Term, name: &str, arguments: &[Value]) -> Result<Value, Fault> {
        // Checked first: the result is only counted once it has been built.
        if functions::padding_max(name, arguments) > self.left {
            return Err(self.too_long());
        }
        let own = self.context.call(name, arguments);
        let called = own.unwrap_or_else(|| functions::call(name, arguments));
        let value = called.map_err(|what| {
            let mut fault = self.at(Some(term), &what);
            fault.place += &format!("error calling {name}: ");
            fault
        })?;
        self.spend(bytes_of(&value))?;
        self.fields(term, value)
    }

    fn term(&mut self, term: &Term, dot: &Value) -> Result<Value, Fault> {
        let value = self.value(term, dot)?;
        self.spend(bytes_of(&value))?;
        Ok(value)
    }

    fn value(&mut self, term: &Term, dot: &Value) -> Result<Value, Fault> {
        match &term.kind {
            Kind::Dot => self.walk(term, dot),
            Kind::Variable(name) if name.is_empty() => self.walk(term, self.root),
            Kind::Variable(name) => {
                let value = self
                    .variables
                    .iter()
                    .rev()
                    .find(|(n, _)| n == name)
                    .map(|(_, v)| v);
                match value {
                    Some(value) => self.walk(term, value),
                    None => Err(self.at(Some(term), &format!("undefined variable \"${name}\""))),
                }
            }
            Kind::Literal(value) => Ok(value.clone()),
            Kind::Paren(pipe) => {
                let value = self.pipe(pipe, dot)?;
                self.fields(term, value)
            }
            Kind::Function(name) => self.call(term, name, &[]),
        }
    }

    fn fields(&self, term: &Term, value: Value) -> Result<Value, Fault> {
        if term.fields.is_empty() {
            Ok(value)
        } else {
            self.walk(term, &value)
        }
    }

    fn walk(&self, term: &Term, from: &Value) -> Result<Value, Fault> {
        let mut value = from;
        for name in &term.fields {
            value = match self.context.field(value, name) {
                Some(field) => field,
                None => return self.absent(term, name, value),
            };
        }
        Ok(value.clone())
    }

    fn absent(&self, term: &Term, name: &str, value: &Value) -> Result<Value, Fault> {
        let missing = Missing {
            name,
            path: term.source(),
            of: value,
            is_root: std::ptr::eq(value, self.root),
        };
        let found = self.context.absent(&missing);
        found.map_err(|what| self.at(Some(term), &what))
    }

    /// Charges `bytes` to the budget, and fails if it is exhausted.
    fn spend(&mut self, bytes: usize) -> Result<(), Fault> {
        match self.left.checked_sub(bytes) {
            Some(left) => {
                self.left = left;
                Ok(())
            }
            None => Err(self.too_long()),
        }
    }

    fn too_long(&self) -> Fault {
        self.at(None, "it becomes too long (limit \"template work\")")
    }

    fn at(&self, term: Option<&Term>, what: &str) -> Fault {
        let place = match term {
            Some(t) => format!(
                "template: :{}:{}: executing \"\" at <{}>: ",
                t.line,
                t.column,
                t.source()
            ),
            None => "template: :1: executing \"\": ".to_owned(),
        };
        Fault {
            place,
            what: what.to_owned(),
        }
    }
}

/// Returns the last field name of a single-command pipeline, or an empty string.
fn field_of(pipe: &Pipe) -> &str {
    match pipe.commands.as_slice() {
        [command] => command
            .first()
            .and_then(|term| term.fields.last())
            .map_or("", String::as_str),
        _ => "",
    }
}

/// Estimates the cost of evaluating a term, excluding the size of its result.
fn steps_of(term: &Term) -> usize {
    let fields = term.fields.iter().map(|name| STEP_BYTES + name.len());
    STEP_BYTES + fields.sum::<usize>()
}

/// Estimates the size of a copy of `value`, in bytes.
fn bytes_of(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len(),
        Value::List(items) => items.iter().map(|item| STEP_BYTES + bytes_of(item)).sum(),
        Value::Map(entries) => {
            let entry = |(key, value): &(String, Value)| STEP_BYTES + key.len() + bytes_of(value);
            entries.iter().map(entry).sum()
        }
        _ => 0,
    }
}
