//! Evaluates a parsed template.

use super::functions::{self, is_truthy, kind};
use super::parse::DEPTH_MAX;
use super::tree::{Node, Pipe, Term, TermKind, Tree};
use super::{Context, ExecError, Missing};
use crate::json::Value;

/// Work budget of one execution, in bytes. Each step costs [`STEP_BYTES`]. Without it, a short loop
/// could exhaust memory or never end.
pub(super) const BYTES_MAX: usize = 32 << 20;
pub const STEP_BYTES: usize = 64;

/// Why a list of nodes stopped early.
enum Flow {
    Normal,
    Break,
    Continue,
}

struct Evaluation<'d> {
    tree: &'d Tree,
    root: &'d Value,
    context: &'d dyn Context,
    variables: Vec<(String, Value)>,
    out: String,
    /// The remaining budget, in bytes.
    budget: usize,
    /// The number of open blocks and parentheses, including those of calling templates.
    depth: usize,
    /// The line of the last command, for errors that have no term.
    line: usize,
}

pub(super) fn execute(
    tree: &Tree,
    data: &Value,
    context: &dyn Context,
    budget: &mut usize,
) -> Result<String, ExecError> {
    let mut evaluation = Evaluation {
        tree,
        root: data,
        context,
        variables: Vec::new(),
        out: String::new(),
        budget: *budget,
        depth: 0,
        line: 1,
    };
    evaluation.eval_nodes(&tree.body, data)?;
    *budget = evaluation.budget;
    Ok(evaluation.out)
}

impl Evaluation<'_> {
    fn eval_nodes(&mut self, nodes: &[Node], dot: &Value) -> Result<Flow, ExecError> {
        let outer = self.variables.len();
        let mut flow = Flow::Normal;
        self.depth += 1;
        for node in nodes {
            flow = self.eval_node(node, dot)?;
            if !matches!(flow, Flow::Normal) {
                break;
            }
        }
        self.depth -= 1;
        self.variables.truncate(outer);
        Ok(flow)
    }

    fn write(&mut self, text: &str) -> Result<(), ExecError> {
        self.spend(text.len())?;
        if self.out.len() + text.len() > self.context.output_max() {
            return Err(self.error_at(None, "it becomes too long (limit \"template output\")"));
        }
        self.out += text;
        Ok(())
    }

    /// Returns the output of a named template.
    fn include(&mut self, name: &str, data: &Value) -> Result<String, ExecError> {
        self.spend(name.len())?;
        let Some(body) = self.tree.defined.get(name) else {
            return Err(self.error_at(None, "no template has that name"));
        };
        if self.depth > DEPTH_MAX / 2 {
            return Err(self.error_at(None, "exceeded maximum template depth"));
        }
        let mut inner = Evaluation {
            root: data,
            variables: Vec::new(),
            out: String::new(),
            ..*self
        };
        inner.eval_nodes(body, data)?;
        self.budget = inner.budget;
        Ok(inner.out)
    }

    fn eval_node(&mut self, node: &Node, dot: &Value) -> Result<Flow, ExecError> {
        self.spend(STEP_BYTES)?;
        match node {
            Node::Text(text) => self.write(text)?,
            Node::Include { name, data } => {
                let data = data.as_ref().map(|pipe| self.eval_pipe(pipe, dot));
                let text = self.include(name, &data.transpose()?.unwrap_or_default())?;
                self.write(&text)?;
            }
            Node::Action(pipe) => {
                let value = self.eval_pipe(pipe, dot)?;
                if pipe.variables.is_empty() {
                    let text = self.context.shown(last_field(pipe), &value);
                    self.write(&text)?;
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
            // `index` returns this for a missing key, where Go returns an empty list.
            Value::String(text) if text.is_empty() => Vec::new(),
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
        self.depth += 1;
        for command in &pipe.commands {
            piped = Some(self.eval_command(command, piped, dot)?);
        }
        self.depth -= 1;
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
        self.line = first.line;
        if let TermKind::Function(name) = &first.kind
            && first.fields.is_empty()
        {
            if piped.is_none()
                && let Some(value) = self.look_into(first, name, rest, dot)?
            {
                return Ok(value);
            }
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
            let mut arguments = self.eval_terms(rest, dot)?;
            arguments.extend(piped);
            return self.call_method(first, &arguments, dot);
        }
        self.eval_term(first, dot)
    }

    fn eval_terms(&mut self, terms: &[Term], dot: &Value) -> Result<Vec<Value>, ExecError> {
        terms.iter().map(|term| self.eval_term(term, dot)).collect()
    }

    /// Evaluates `len` or `index` of a variable without copying it, so that a loop that looks into
    /// a large value takes linear time. Returns `None` for any other call.
    fn look_into(
        &mut self,
        function: &Term,
        name: &str,
        terms: &[Term],
        dot: &Value,
    ) -> Result<Option<Value>, ExecError> {
        if !matches!(name, "len" | "index") {
            return Ok(None);
        }
        let [of, keys @ ..] = terms else {
            return Ok(None);
        };
        let TermKind::Variable(variable) = &of.kind else {
            return Ok(None);
        };
        if variable.is_empty() || !of.fields.is_empty() || (name == "len" && !keys.is_empty()) {
            return Ok(None);
        }
        let keys = self.eval_terms(keys, dot)?;
        let of = self.variable(of, variable)?;
        let (result, searched) = match name {
            "len" => (functions::length(of), 0),
            _ => (functions::index(of, &keys), search_cost(of, &keys)),
        };
        let value = result.map_err(|message| self.call_error(function, name, &message))?;
        self.spend(searched + value_size(&value))?;
        Ok(Some(value))
    }

    /// Calls the last field of a term as a method of what precedes it.
    fn call_method(
        &mut self,
        term: &Term,
        arguments: &[Value],
        dot: &Value,
    ) -> Result<Value, ExecError> {
        if let Some((name, fields)) = term.fields.split_last() {
            let of = self.term_value(term, fields, dot)?;
            self.spend(value_size(&of))?;
            if let Some(result) = self.context.method(&of, name, arguments) {
                let value = result.map_err(|message| self.call_error(term, name, &message))?;
                self.spend(value_size(&value))?;
                return Ok(value);
            }
        }
        Err(self.error_at(Some(term), "can't give argument to non-function"))
    }

    fn call_error(&self, term: &Term, name: &str, message: &str) -> ExecError {
        let mut error = self.error_at(Some(term), message);
        error.location += &format!("error calling {name}: ");
        error
    }

    /// Calls the function that a term names.
    fn call(&mut self, term: &Term, name: &str, arguments: &[Value]) -> Result<Value, ExecError> {
        // Checked first: the result is only counted once it has been built.
        if functions::padding_max(name, arguments) > self.budget {
            return Err(self.budget_error());
        }
        // Only a caller that names this function to the parser gets it.
        if let "executeTemplate" = name
            && let [Value::String(name), data @ ..] = arguments
        {
            let text = self.include(name, data.first().unwrap_or(&Value::Null))?;
            return Ok(text.into());
        }
        let custom = self.context.call(name, arguments);
        let result = custom.unwrap_or_else(|| functions::call(name, arguments));
        let value = result.map_err(|message| self.call_error(term, name, &message))?;
        self.spend(value_size(&value))?;
        Ok(value)
    }

    fn eval_term(&mut self, term: &Term, dot: &Value) -> Result<Value, ExecError> {
        let value = self.term_value(term, &term.fields, dot)?;
        self.spend(value_size(&value))?;
        Ok(value)
    }

    /// Evaluates a term, reading `fields` in place of its own.
    fn term_value(
        &mut self,
        term: &Term,
        fields: &[String],
        dot: &Value,
    ) -> Result<Value, ExecError> {
        let mut searched = 0;
        let computed;
        let mut value = match &term.kind {
            TermKind::Dot => dot,
            TermKind::Variable(name) if name.is_empty() => self.root,
            TermKind::Variable(name) => self.variable(term, name)?,
            TermKind::Literal(value) => return Ok(value.clone()),
            TermKind::Paren(pipe) => {
                computed = self.eval_pipe(pipe, dot)?;
                &computed
            }
            TermKind::Function(name) => {
                computed = self.call(term, name, &[])?;
                &computed
            }
        };
        let absent;
        for name in fields {
            if let Value::Map(entries) = value {
                searched += entries.len();
            }
            let Some(field) = self.context.field(value, name) else {
                absent = self.missing_field(term, name, value)?;
                value = &absent;
                break;
            };
            value = field;
        }
        let value = value.clone();
        self.spend(searched)?;
        Ok(value)
    }

    fn variable(&self, term: &Term, name: &str) -> Result<&Value, ExecError> {
        let found = self.variables.iter().rev().find(|(n, _)| n == name);
        let undefined = || self.error_at(Some(term), &format!("undefined variable \"${name}\""));
        found.map(|(_, value)| value).ok_or_else(undefined)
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
            None => format!("template: :{}: executing \"\": ", self.line),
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

/// Counts the entries that a search for `keys` in nested maps may pass.
fn search_cost(of: &Value, keys: &[Value]) -> usize {
    let mut value = Some(of);
    let mut cost = 0;
    for key in keys {
        value = match value {
            Some(map @ Value::Map(entries)) => {
                cost += entries.len() * (1 + key.str().len() / STEP_BYTES);
                map.get(key.str())
            }
            Some(Value::List(items)) => usize::try_from(key.as_int())
                .ok()
                .and_then(|n| items.get(n)),
            _ => None,
        };
    }
    cost
}

/// Estimates the size of a copy of `value`, in bytes.
pub fn value_size(value: &Value) -> usize {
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
