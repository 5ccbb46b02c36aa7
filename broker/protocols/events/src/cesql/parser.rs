//! A recursive descent parser. From loosest to tightest: logic, comparison, sum, product, `LIKE` and `IN`, unary
//! operators. As the specification says, `AND`, `OR` and `XOR` have the same precedence.

use super::functions::Function;
use super::lexer::{Token, tokens};
use super::{DEPTH_MAX, ErrorKind, LENGTH_MAX, Node, Operator, ParseError, Value};
use crate::glob::Glob;

const LEVELS: [&[(&str, Operator)]; 4] = [
    &[("AND", Operator::And), ("OR", Operator::Or), ("XOR", Operator::Xor)],
    &[
        ("=", Operator::Equal),
        ("!=", Operator::NotEqual),
        ("<>", Operator::NotEqual),
        ("<", Operator::Less),
        ("<=", Operator::LessOrEqual),
        (">", Operator::Greater),
        (">=", Operator::GreaterOrEqual),
    ],
    &[("+", Operator::Add), ("-", Operator::Subtract)],
    &[("*", Operator::Multiply), ("/", Operator::Divide), ("%", Operator::Remainder)],
];
const KEYWORDS: [&str; 9] = ["AND", "OR", "XOR", "NOT", "LIKE", "IN", "EXISTS", "TRUE", "FALSE"];

pub(super) fn parse(text: &str) -> Result<Node, ParseError> {
    if text.len() > LENGTH_MAX {
        return Err(ParseError::new(
            text,
            LENGTH_MAX,
            format!("the expression is longer than {LENGTH_MAX} bytes"),
        ));
    }
    let mut parser = Parser { text, tokens: tokens(text)?, next: 0 };
    let node = parser.chain(0, 0)?;
    if *parser.peek() != Token::End {
        return Err(parser.error("expected an operator or the end"));
    }
    Ok(node)
}

struct Parser<'a> {
    text: &'a str,
    tokens: Vec<(usize, Token<'a>)>,
    next: usize,
}

impl<'a> Parser<'a> {
    fn peek(&self) -> &Token<'a> {
        &self.tokens[self.next].1
    }

    fn error(&self, reason: impl Into<String>) -> ParseError {
        ParseError::new(self.text, self.tokens[self.next].0, reason)
    }

    /// Consumes the next token if it is this keyword or symbol.
    fn take(&mut self, wanted: &str) -> bool {
        let is_next = matches!(self.peek(), Token::Word(found) | Token::Symbol(found) if found.eq_ignore_ascii_case(wanted));
        self.next += usize::from(is_next);
        is_next
    }

    fn expect(&mut self, symbol: &str) -> Result<(), ParseError> {
        if self.take(symbol) { Ok(()) } else { Err(self.error(format!("expected {symbol:?}"))) }
    }

    fn deeper(&self, depth: usize) -> Result<usize, ParseError> {
        if depth == DEPTH_MAX {
            return Err(self.error(format!("the expression is nested deeper than {DEPTH_MAX} levels")));
        }
        Ok(depth + 1)
    }

    fn chain(&mut self, level: usize, depth: usize) -> Result<Node, ParseError> {
        let Some(operators) = LEVELS.get(level) else { return self.postfix(depth) };
        let (first, mut rest) = (self.chain(level + 1, depth)?, Vec::new());
        while let Some((_, operator)) = operators.iter().find(|(text, _)| self.take(text)) {
            rest.push((*operator, self.chain(level + 1, depth)?));
        }
        Ok(if rest.is_empty() { first } else { Node::Chain(first.into(), rest) })
    }

    fn postfix(&mut self, mut depth: usize) -> Result<Node, ParseError> {
        let mut node = self.unary(depth)?;
        loop {
            let is_negated = self.take("NOT");
            node = if self.take("LIKE") {
                depth = self.deeper(depth)?;
                let Token::Text(pattern) = self.peek() else { return Err(self.error("expected a string")) };
                let pattern = Glob::new(pattern, '%', Some('_'));
                self.next += 1;
                Node::Like { value: node.into(), pattern, is_negated }
            } else if self.take("IN") {
                depth = self.deeper(depth)?;
                self.expect("(")?;
                Node::In { value: node.into(), set: self.list(depth)?, is_negated }
            } else if is_negated {
                return Err(self.error("expected LIKE or IN"));
            } else {
                return Ok(node);
            };
        }
    }

    /// One or more expressions and the closing parenthesis.
    fn list(&mut self, depth: usize) -> Result<Vec<Node>, ParseError> {
        let mut list = vec![self.chain(0, depth)?];
        while self.take(",") {
            list.push(self.chain(0, depth)?);
        }
        self.expect(")")?;
        Ok(list)
    }

    fn unary(&mut self, depth: usize) -> Result<Node, ParseError> {
        if self.take("NOT") {
            return Ok(Node::Not(self.unary(self.deeper(depth)?)?.into()));
        }
        if self.take("-") {
            // The smallest integer has no positive counterpart.
            return match self.integer(-1)? {
                Some(literal) => Ok(literal),
                None => Ok(Node::Negate(self.unary(self.deeper(depth)?)?.into())),
            };
        }
        if self.take("EXISTS") {
            return self.attribute().map(Node::Exists).ok_or_else(|| self.error("expected an attribute"));
        }
        if self.take("(") {
            let inner = self.chain(0, self.deeper(depth)?)?;
            self.expect(")")?;
            return Ok(inner);
        }
        self.operand(depth)
    }

    fn operand(&mut self, depth: usize) -> Result<Node, ParseError> {
        if let Some((_, value)) =
            [("TRUE", true), ("FALSE", false)].into_iter().find(|(word, _)| self.take(word))
        {
            return Ok(Node::Literal(Value::Bool(value)));
        }
        if let Some(literal) = self.integer(1)? {
            return Ok(literal);
        }
        match self.peek().clone() {
            Token::Text(text) => {
                self.next += 1;
                Ok(Node::Literal(Value::Text(text.into())))
            }
            Token::Word(name) if self.tokens[self.next + 1].1 == Token::Symbol("(") => self.call(name, depth),
            _ => self.attribute().map(Node::Attribute).ok_or_else(|| self.error("expected an expression")),
        }
    }

    fn call(&mut self, name: &str, depth: usize) -> Result<Node, ParseError> {
        let (at, depth) = (self.tokens[self.next].0, self.deeper(depth)?);
        self.next += 2;
        let arguments = if self.take(")") { Vec::new() } else { self.list(depth)? };
        let function = Function::find(name, arguments.len()).ok_or_else(|| {
            let reason = format!("there is no function {name} with {} arguments", arguments.len());
            ParseError { kind: ErrorKind::MissingFunction, ..ParseError::new(self.text, at, reason) }
        })?;
        Ok(Node::Call(function, arguments))
    }

    fn integer(&mut self, sign: i64) -> Result<Option<Node>, ParseError> {
        let Token::Word(word) = self.peek() else { return Ok(None) };
        if !word.bytes().all(|byte| byte.is_ascii_digit()) {
            return Ok(None);
        }
        let value = word.parse::<i64>().ok().and_then(|value| i32::try_from(sign * value).ok());
        let value = value.ok_or_else(|| self.error("the integer does not fit in 32 bits"))?;
        self.next += 1;
        Ok(Some(Node::Literal(Value::Int(value))))
    }

    fn attribute(&mut self) -> Option<String> {
        let Token::Word(word) = self.peek() else { return None };
        if word.contains('_') || KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(word)) {
            return None;
        }
        let name = word.to_ascii_lowercase();
        self.next += 1;
        Some(name)
    }
}
