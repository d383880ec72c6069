//! Evaluates a parsed template.

use super::functions::{self, is_truthy, kind};
use super::tree::{Node, Pipe, Term, TermKind};
use super::{Context, ExecError, Missing};
use crate::format::json::Value;

/// Work budget of one execution, in bytes. Each step costs [`STEP_BYTES`]. Without it, a short loop
/// could exhaust memory or never end.
pub(super) const BYTES_MAX: usize = 32 << 20;
const STEP_BYTES: usize = 64;

/// Why a list of nodes stopped early.
enum Flow {
    Normal,
    Break,
    Continue,
}

struct Evaluation<'d> {
    root: &'d Value,
    context: &'d dyn Context,
    variables: Vec<(String, Value)>,
    out: String,
    /// The remaining budget, in bytes.
    budget: usize,
}

pub(super) fn execute(
    body: &[Node],
    data: &Value,
    context: &dyn Context,
    budget: &mut usize,
) -> Result<String, ExecError> {
    let mut evaluation = Evaluation {
        root: data,
        context,
        variables: Vec::new(),
        out: String::new(),
        budget: *budget,
    };
    evaluation.eval_nodes(body, data)?;
    *budget = evaluation.budget;
    Ok(evaluation.out)
}

impl Evaluation<'_> {
    fn eval_nodes(&mut self, nodes: &[Node], dot: &Value) -> Result<Flow, ExecError> {
        let outer = self.variables.len();
        for node in nodes {
            match self.eval_node(node, dot)? {
                Flow::Normal => {}
                flow => {
                    self.variables.truncate(outer);
                    return Ok(flow);
                }
            }
        }
        self.variables.truncate(outer);
        Ok(Flow::Normal)
    }

    fn eval_node(&mut self, node: &Node, dot: &Value) -> Result<Flow, ExecError> {
        self.spend(STEP_BYTES)?;
        match node {
            Node::Text(text) => {
                self.spend(text.len())?;
                self.out += text;
            }
            Node::Action(pipe) => {
                let value = self.eval_pipe(pipe, dot)?;
                if pipe.variables.is_empty() {
                    let text = self.context.shown(last_field(pipe), &value);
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
                let value = self.eval_and_bind(test, dot)?;
                let flow = self.eval_nodes(if is_truthy(&value) { then } else { otherwise }, dot);
                self.variables.truncate(outer);
                return flow;
            }
            Node::With {
                value,
                then,
                otherwise,
            } => {
                let outer = self.variables.len();
                let value = self.eval_and_bind(value, dot)?;
                let flow = if is_truthy(&value) {
                    self.eval_nodes(then, &value)
                } else {
                    self.eval_nodes(otherwise, dot)
                };
                self.variables.truncate(outer);
                return flow;
            }
            Node::Range {
                over,
                body,
                otherwise,
            } => return self.eval_range(over, body, otherwise, dot),
            Node::Break => return Ok(Flow::Break),
            Node::Continue => return Ok(Flow::Continue),
        }
        Ok(Flow::Normal)
    }

    fn eval_and_bind(&mut self, pipe: &Pipe, dot: &Value) -> Result<Value, ExecError> {
        let value = self.eval_pipe(pipe, dot)?;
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

    fn eval_range(
        &mut self,
        over: &Pipe,
        body: &[Node],
        otherwise: &[Node],
        dot: &Value,
    ) -> Result<Flow, ExecError> {
        let value = self.eval_pipe(over, dot)?;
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
                let message = format!("range can't iterate over {}", kind(&other));
                return Err(self.error_at(term, &message));
            }
        };
        if pairs.is_empty() {
            return self.eval_nodes(otherwise, dot);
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
            let flow = self.eval_nodes(body, &value)?;
            self.variables.truncate(outer);
            if matches!(flow, Flow::Break) {
                break;
            }
        }
        Ok(Flow::Normal)
    }

    fn eval_pipe(&mut self, pipe: &Pipe, dot: &Value) -> Result<Value, ExecError> {
        let mut piped: Option<Value> = None;
        for command in &pipe.commands {
            piped = Some(self.eval_command(command, piped, dot)?);
        }
        Ok(piped.unwrap_or_default())
    }

    fn eval_command(
        &mut self,
        terms: &[Term],
        piped: Option<Value>,
        dot: &Value,
    ) -> Result<Value, ExecError> {
        let searched = self.variables.len();
        self.spend(terms.iter().map(|term| searched + term_cost(term)).sum())?;
        let Some((first, rest)) = terms.split_first() else {
            return Ok(Value::Null);
        };
        if let TermKind::Function(name) = &first.kind {
            let mut arguments = Vec::with_capacity(rest.len() + 1);
            for term in rest {
                let argument = self.eval_term(term, dot)?;
                let is_decisive = functions::short_circuits(name, &argument);
                arguments.push(argument);
                if is_decisive {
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
                Some(term) => self.eval_term(term, dot)?,
                None => piped.clone().unwrap_or_default(),
            };
            if let Some(label) = self.context.label(self.root, key.str()) {
                return Ok(label);
            }
        }
        if !rest.is_empty() || piped.is_some() {
            return Err(self.error_at(Some(first), "can't give argument to non-function"));
        }
        self.eval_term(first, dot)
    }

    /// Calls the function that a term names.
    fn call(&mut self, term: &Term, name: &str, arguments: &[Value]) -> Result<Value, ExecError> {
        // Checked first: the result is only counted once it has been built.
        if functions::padding_max(name, arguments) > self.budget {
            return Err(self.budget_error());
        }
        let custom = self.context.call(name, arguments);
        let result = custom.unwrap_or_else(|| functions::call(name, arguments));
        let value = result.map_err(|message| {
            let mut error = self.error_at(Some(term), &message);
            error.location += &format!("error calling {name}: ");
            error
        })?;
        self.spend(value_size(&value))?;
        self.select_fields(term, value)
    }

    fn eval_term(&mut self, term: &Term, dot: &Value) -> Result<Value, ExecError> {
        let value = self.term_value(term, dot)?;
        self.spend(value_size(&value))?;
        Ok(value)
    }

    fn term_value(&mut self, term: &Term, dot: &Value) -> Result<Value, ExecError> {
        match &term.kind {
            TermKind::Dot => self.walk(term, dot),
            TermKind::Variable(name) if name.is_empty() => self.walk(term, self.root),
            TermKind::Variable(name) => {
                let value = self
                    .variables
                    .iter()
                    .rev()
                    .find(|(n, _)| n == name)
                    .map(|(_, v)| v);
                match value {
                    Some(value) => self.walk(term, value),
                    None => {
                        Err(self.error_at(Some(term), &format!("undefined variable \"${name}\"")))
                    }
                }
            }
            TermKind::Literal(value) => Ok(value.clone()),
            TermKind::Paren(pipe) => {
                let value = self.eval_pipe(pipe, dot)?;
                self.select_fields(term, value)
            }
            TermKind::Function(name) => self.call(term, name, &[]),
        }
    }

    fn select_fields(&self, term: &Term, value: Value) -> Result<Value, ExecError> {
        if term.fields.is_empty() {
            Ok(value)
        } else {
            self.walk(term, &value)
        }
    }

    fn walk(&self, term: &Term, from: &Value) -> Result<Value, ExecError> {
        let mut value = from;
        for name in &term.fields {
            value = match self.context.field(value, name) {
                Some(field) => field,
                None => return self.missing_field(term, name, value),
            };
        }
        Ok(value.clone())
    }

    fn missing_field(&self, term: &Term, name: &str, value: &Value) -> Result<Value, ExecError> {
        let missing = Missing {
            name,
            path: term.source(),
            of: value,
            is_root: std::ptr::eq(value, self.root),
        };
        let found = self.context.absent(&missing);
        found.map_err(|message| self.error_at(Some(term), &message))
    }

    /// Charges `bytes` to the budget, and fails if it is exhausted.
    fn spend(&mut self, bytes: usize) -> Result<(), ExecError> {
        match self.budget.checked_sub(bytes) {
            Some(left) => {
                self.budget = left;
                Ok(())
            }
            None => Err(self.budget_error()),
        }
    }

    fn budget_error(&self) -> ExecError {
        self.error_at(None, "it becomes too long (limit \"template work\")")
    }

    fn error_at(&self, term: Option<&Term>, message: &str) -> ExecError {
        let location = match term {
            Some(t) => format!(
                "template: :{}:{}: executing \"\" at <{}>: ",
                t.line,
                t.column,
                t.source()
            ),
            None => "template: :1: executing \"\": ".to_owned(),
        };
        ExecError {
            location,
            what: message.to_owned(),
        }
    }
}

/// Returns the last field name of a single-command pipeline, or an empty string.
fn last_field(pipe: &Pipe) -> &str {
    match pipe.commands.as_slice() {
        [command] => command
            .first()
            .and_then(|term| term.fields.last())
            .map_or("", String::as_str),
        _ => "",
    }
}

/// Estimates the cost of evaluating a term, excluding the size of its result.
fn term_cost(term: &Term) -> usize {
    let fields = term.fields.iter().map(|name| STEP_BYTES + name.len());
    STEP_BYTES + fields.sum::<usize>()
}

/// Estimates the size of a copy of `value`, in bytes.
fn value_size(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len(),
        Value::List(items) => items.iter().map(|item| STEP_BYTES + value_size(item)).sum(),
        Value::Map(entries) => {
            let entry = |(key, value): &(String, Value)| STEP_BYTES + key.len() + value_size(value);
            entries.iter().map(entry).sum()
        }
        _ => 0,
    }
}
