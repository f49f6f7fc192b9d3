//! Table-driven tests of expressions, errors and costs.

use serde_json::{Value as Json, json};

use super::*;
use kijabi_model::structural::Schema;

/// A shape with fields of every type.
fn shape() -> Shape {
    let text = json!({"type": "string"});
    let pair = json!({"type": "object", "properties": {"k": text, "v": text}});
    let schema = json!({"type": "object", "required": ["name"], "properties": {
        "name": {"type": "string", "maxLength": 10},
        "note": text,
        "size": {"type": "integer"},
        "share": {"type": "number"},
        "is-on": {"type": "boolean"},
        "namespace": text,
        "either": {"x-kubernetes-int-or-string": true},
        "maybe": {"type": "string", "nullable": true},
        "raw": {"type": "string", "format": "byte"},
        "wait": {"type": "string", "format": "duration"},
        "day": {"type": "string", "format": "date"},
        "at": {"type": "string", "format": "date-time"},
        "numbers": {"type": "array", "maxItems": 5, "items": {"type": "integer"}},
        "tags": {"type": "array", "x-kubernetes-list-type": "set", "items": text},
        "ports": {"type": "array", "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["k"], "items": pair},
        "labels": {"type": "object", "additionalProperties": text},
        "inner": {"type": "object", "properties": {"deep": pair}},
        "open": {"x-kubernetes-preserve-unknown-fields": true},
    }});
    Shape::of_schema(&Schema::of(&schema), true, "selfType")
}

fn object() -> Json {
    json!({
        "apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "one"},
        "name": "web", "note": "Grüße 👋", "size": 5, "share": 2, "is-on": true, "namespace": "ns",
        "either": "25%", "maybe": null, "raw": "QUI=", "wait": "1h2m3s", "day": "2026-12-17",
        "at": "2026-12-17T19:03:37.5+01:00", "numbers": [1, 2, 3, 4], "tags": ["a", "b", "c"],
        "ports": [{"k": "http", "v": "80"}, {"k": "https", "v": "443"}],
        "labels": {"app": "web", "tier": "front"}, "inner": {}, "open": [1, "a"],
    })
}

fn program(source: &str, shape: &Shape) -> Result<Program, Refusal> {
    let ty = shape.type_of().expect("the root is an object");
    Program::new(source, &Environment::default().with("self", ty), Some(shape))
}

fn evaluated(source: &str) -> Result<(bool, u64), String> {
    let (shape, object) = (shape(), object());
    let program = program(source, &shape).map_err(|why| match why {
        Refusal::Wrong(text) | Refusal::Hopeless(text) => text,
    })?;
    let mut meter = Meter::new(CALL_MAX);
    let scope = [("self", Value::of(&object, &shape).map_err(|why| why.to_string())?)];
    match program.run(&scope, &mut meter) {
        Ok(Value::Bool(value)) => Ok((value, meter.cost())),
        Ok(other) => Err(format!("{other:?}")),
        Err(why) => Err(why.to_string()),
    }
}

/// Each line is an expression that is true.
#[track_caller]
fn all_true(lines: &str) {
    for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
        match evaluated(line) {
            Ok((true, _)) => {}
            other => panic!("{line}: {other:?}"),
        }
    }
}

#[test]
fn operators_and_literals() {
    all_true(
        r#"
        1 + 2 * 3 == 7 && (1 + 2) * 3 == 9 && 7 % 3 == 1 && -7 / 2 == -3
        0x1F == 31 && 5u + 2u == 7u && 1.5e2 == 150.0 && .5 < 1.0
        1 < 2.5 && 2u >= 1 && 3 > 2u && dyn(1) == 1.0 && dyn(1u) == 1
        'a' + "b" == '''ab''' && r'\d' == '\\d' && b'\x41' == b'A' && '\u00e9' == 'é'
        size('👋') == 1 && size(b'👋') == 4 && '\101' == 'A'
        !false && !!true && --1 == 1 && -(-1) == 1
        true || 1 / 0 > 0
        1 / 0 > 0 || true
        !(false && 1 / 0 > 0)
        (1 > 2 ? 'a' : 'b') == 'b'
        [1, 2] + [3] == [1, 2, 3] && 2 in [1, 2] && !(3 in [1, 2]) && [1, 2, 3][1] == 2
        {'a': 1, 'b': 2} == {'b': 2, 'a': 1} && 'a' in {'a': 1} && {'a': 1}.a == 1 && {1: 'x'}[1] == 'x'
        null == null && type(null) == null_type && type(1) == int && type(type(1)) == type
        9223372036854775807 > 0 && -9223372036854775808 < 0
        "#,
    );
}

/// Found with cel-spec's conformance tests; the answers are those of kube-apiserver 1.34.3.
#[test]
fn what_the_conformance_tests_found() {
    all_true(
        "
        'ta©o©αT'.lastIndexOf('©', 3) == 2 && 'ta©o©αT'.lastIndexOf('©', 4) == 4
        string(timestamp('9999-12-31T23:59:59.999999999Z')) == '9999-12-31T23:59:59.999999999Z'
        '%e'.format([double('NaN')]) == '   NaN'
        timestamp('9999-12-31T23:59:59Z') > self.at && timestamp('0001-01-01T00:00:00Z').getFullYear() == 1
        ",
    );
    all_true("'%.65535e'.format([1.0]).startsWith('1.0')");
    assert!(evaluated("has(self.labels.`a/b`)").unwrap_err().contains("unsupported syntax: '`'"));
}

#[test]
fn conversions_and_times() {
    all_true(
        r"
        int('5') == 5 && int(2.9) == 2 && uint(3) == 3u && double('2.5') == 2.5 && bool('true')
        string(1) == '1' && string(2.5) == '2.5' && string(1000000.0) == '1e+06' && string(b'ab') == 'ab'
        string(duration('1h2m3s4ms')) == '3723.004s' && duration('1.5m') == duration('90s')
        string(timestamp('2026-12-17T19:03:37.50+01:00')) == '2026-12-17T19:03:37.5+01:00'
        timestamp('2026-12-17T00:00:00Z') + duration('36h') > timestamp('2026-12-18T00:00:00Z')
        timestamp('2026-12-18T00:00:00Z') - timestamp('2026-12-17T00:00:00Z') == duration('24h')
        timestamp(0) == timestamp('1970-01-01T00:00:00Z') && int(timestamp(5)) == 5
        self.at.getHours() == 18 && self.at.getHours('01:00') == 19 && self.at.getDate() == 17
        self.at.getMonth() == 11 && self.at.getFullYear() == 2026 && self.at.getDayOfWeek() == 4
        self.at.getMilliseconds() == 500 && self.at.getHours('-00:30') == 17
        self.wait.getMinutes() == 62 && self.wait == duration('3723s') && self.day.getDate() == 17
        type(self.wait) == google.protobuf.Duration && type(self.at) == google.protobuf.Timestamp
        ",
    );
}

#[test]
fn objects_by_their_schema() {
    all_true(
        r"
        self.name == 'web' && self.kind == 'Thing' && self.metadata.name == 'one'
        self.size + 1 == 6 && self.share == 2.0 && type(self.share) == double && self.size < self.share * 3.0
        self.is__dash__on && self.__namespace__ == 'ns' && self.namespace == 'ns'
        self.raw == b'AB' && has(self.note) && !has(self.maybe) && !has(self.inner.deep)
        !(has(self.inner.deep) && has(self.inner.deep.k))
        self.either == '25%' && self.either != 5 && type(self.either) == string
        type(self.either) == int ? self.either > 0 : self.either.endsWith('%')
        self.labels.app == 'web' && self.labels['tier'] == 'front' && 'app' in self.labels
        size(self.labels) == 2 && self.labels.all(k, self.labels[k].size() > 2)
        self.tags == ['c', 'a', 'b'] && self.tags + ['c', 'd'] == ['a', 'b', 'c', 'd']
        self.ports == [self.ports[1], self.ports[0]] && size(self.ports + [self.ports[0]]) == 2
        self.numbers == [1, 2, 3, 4] && self.numbers != [4, 3, 2, 1] && 3 in self.numbers
        self.inner.?deep.?k.orValue('none') == 'none' && self.?note.hasValue()
        self.labels[?'app'].orValue('') == 'web' && !self.labels[?'x'].hasValue()
        self.numbers[?9].or(optional.of(7)).value() == 7 && [?self.?maybe, 'x'] == ['x']
        self.?name.optMap(n, n + '!').value() == 'web!' && self == self
        ",
    );
}

#[test]
fn macros_over_lists_and_maps() {
    all_true(
        r"
        [1, 2, 3].all(x, x > 0) && [1, 2, 3].exists(x, x == 2) && [1, 2, 3].exists_one(x, x > 2)
        [1, 2, 3].map(x, x * 2) == [2, 4, 6] && [1, 2, 3].map(x, x > 1, x * 2) == [4, 6]
        [1, 2, 3].filter(x, x > 1) == [2, 3] && [0, 1].exists(x, 1 / x == 1)
        [5, 6].all(i, x, x == i + 5) && {'a': 1}.exists(k, v, k == 'a' && v == 1)
        ['a', 'b'].transformList(i, x, i > 0, x + 'x') == ['bx']
        {'a': 1, 'b': 2}.transformMap(k, v, v * 2) == {'a': 2, 'b': 4}
        {'a': 'x'}.transformMapEntry(k, v, {v: k}) == {'x': 'a'}
        [3, 1, 2].sort() == [1, 2, 3] && ['aa', 'b'].sortBy(x, x.size()) == ['b', 'aa']
        [[1, 2], [3]].flatten() == [1, 2, 3] && [1, 2, 3].reverse() == [3, 2, 1]
        [1, 1, 2].distinct() == [1, 2] && [1, 2, 3, 4].slice(1, 3) == [2, 3] && lists.range(3) == [0, 1, 2]
        [1, 2].isSorted() && [1, 2].sum() == 3 && [1, 2].max() == 2 && [1, 2].min() == 1 && [].sum() == 0
        [1, 2, 1].indexOf(1) == 0 && [1, 2, 1].lastIndexOf(1) == 2 && [7].last().value() == 7
        sets.contains([1, 2], [2]) && sets.equivalent([1, 2], [2, 1, 1]) && !sets.intersects([1], [2])
        [[1, 2], [3]].map(x, x.map(y, y + 1)) == [[2, 3], [4]]
        ",
    );
}

#[test]
fn texts() {
    all_true(
        r#"
        'hello'.contains('ell') && 'hello'.startsWith('he') && 'hello'.endsWith('lo')
        'a1b22'.matches('[0-9]+') && 'a1b22'.find('[0-9]+') == '1' && 'a1b22'.findAll('[0-9]+') == ['1', '22']
        'a1b22'.findAll('[0-9]+', 1) == ['1'] && 'x'.find('y') == ''
        'grüße'.charAt(2) == 'ü' && 'grüße'.indexOf('ß') == 3 && 'hello'.lastIndexOf('l') == 3
        'hello'.indexOf('l', 3) == 3 && 'hello'.lastIndexOf('l', 2) == 2 && 'hello'.indexOf('z') == -1
        'Ab'.lowerAscii() == 'ab' && 'Ab'.upperAscii() == 'AB' && ' a '.trim() == 'a'
        'aaa'.replace('a', 'b') == 'bbb' && 'aaa'.replace('a', 'b', 2) == 'bba'
        'a,b,c'.split(',') == ['a', 'b', 'c'] && 'a,b,c'.split(',', 2) == ['a', 'b,c'] && 'ab'.split('') == ['a', 'b']
        'grüße'.substring(2) == 'üße' && 'grüße'.substring(1, 3) == 'rü' && ['a', 'b'].join('-') == 'a-b'
        strings.quote('a"b') == '"a\\"b"'
        '%s is %d of %s'.format(['a', 5, [1, 'x']]) == 'a is 5 of [1, "x"]'
        '%.2f %e %x %X %o %b %%'.format([1234.567, 3.14, 255, 'hi', 8, 5]) == '1,234.57 3.140000×10⁰⁰ ff 6869 10 101 %'
        "#,
    );
}

#[test]
fn kubernetes_libraries() {
    all_true(
        r"
        quantity('1.5Gi').isGreaterThan(quantity('1G')) && quantity('50k').add(20) == quantity('50020')
        quantity('50k').asInteger() == 50000 && !isQuantity('5x') && !quantity('0.5').isInteger()
        quantity('200M').compareTo(quantity('0.2G')) == 0 && sign(quantity('-1')) == -1
        ip('10.0.0.1').family() == 4 && isIP('::1') && !isIP('10.0.0.256') && ip('127.0.0.1').isLoopback()
        cidr('10.0.0.0/8').containsIP('10.1.2.3') && !cidr('10.0.0.0/8').containsIP(ip('11.0.0.1'))
        cidr('10.0.0.0/8').containsCIDR('10.1.0.0/16') && cidr('10.1.2.3/8').masked() == cidr('10.0.0.0/8')
        ip.isCanonical('::1') && !ip.isCanonical('::0001') && string(ip('::1')) == '::1' && type(ip('::1')) == net.IP
        url('https://u:p@example.com:80/a b?k=v&k=w#f').getHost() == 'example.com:80'
        url('https://example.com:80/a b?k=v&k=w').getQuery() == {'k': ['v', 'w']}
        url('https://[::1]:80/a b').getHostname() == '::1' && url('https://[::1]:80/a b').getEscapedPath() == '/a%20b'
        isURL('/path') && !isURL('../path') && !isURL('https://a:b:c/') && url('https://x:8/').getPort() == '8'
        semver('1.2.3').isLessThan(semver('1.10.0')) && semver('v1.2', true).patch() == 0 && !isSemver('v1')
        semver('1.0.0-rc.1').compareTo(semver('1.0.0')) == -1 && semver('1.0.0+a') == semver('1.0.0+b')
        !format.dns1123Label().validate('my-name').hasValue() && format.uuid().validate('x').hasValue()
        format.named('dns1123Label').hasValue() && !format.named('nothing').hasValue()
        ",
    );
}

/// Each case is an expression, the prefix of its error, and a substring of it.
#[test]
fn error_messages_match_upstream() {
    for (source, wanted) in [
        (
            "self.nothing == 1",
            "ERROR: <input>:1:5: undefined field 'nothing'\n | self.nothing == 1\n | ....^",
        ),
        (
            "other > 1",
            "ERROR: <input>:1:1: undeclared reference to 'other' (in container '')\n | other > 1\n | ^",
        ),
        (
            "self.size == 'a'",
            "ERROR: <input>:1:11: found no matching overload for '_==_' applied to '(int, string)'",
        ),
        (
            "self.name.foo() == 1",
            "ERROR: <input>:1:14: undeclared reference to 'foo' (in container '')",
        ),
        (
            "self.name.startsWith(1)",
            "ERROR: <input>:1:21: found no matching overload for 'startsWith' applied to 'string.(int)'",
        ),
        (
            "self.inner['deep'] == 1",
            "ERROR: <input>:1:11: found no matching overload for '_[_]' applied to '(selfType.inner, string)'",
        ),
        ("self.size && true", "ERROR: <input>:1:5: expected type 'bool' but found 'int'"),
        (
            "self.size.all(x, true)",
            "ERROR: <input>:1:5: expression of type 'int' cannot be range of a comprehension (must be list, map, or dynamic)",
        ),
        ("[1, 'a'].size() == 2", "ERROR: <input>:1:5: expected type 'int' but found 'string'"),
        ("self.name.matches(')')", "ERROR: <input>:1:19: invalid matches argument"),
        ("duration('1d') == self.wait", "ERROR: <input>:1:10: invalid duration argument"),
        (
            "'%d'.format(['a']) == ''",
            "ERROR: <input>:1:14: error during formatting: decimal clause can only be used on integers, was given string",
        ),
        (
            "has(self)",
            "ERROR: <input>:1:5: invalid argument to has() macro\n | has(self)\n | ....^",
        ),
        ("self.numbers.all(1, true)", "ERROR: <input>:1:18: argument must be a simple name"),
        ("for > 1", "ERROR: <input>:1:1: reserved identifier: for"),
        (
            "1 + +",
            "ERROR: <input>:1:5: Syntax error: mismatched input '+' expecting {'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}\n | 1 + +\n | ....^\nERROR: <input>:1:6: Syntax error: mismatched input '<EOF>' expecting",
        ),
        (
            "1 + $",
            "ERROR: <input>:1:5: Syntax error: token recognition error at: '$'\n | 1 + $\n | ....^\nERROR: <input>:1:6: Syntax error: mismatched input '<EOF>'",
        ),
        (
            "a b",
            "ERROR: <input>:1:3: Syntax error: extraneous input 'b' expecting <EOF>\n | a b\n | ..^",
        ),
        ("a | b", "ERROR: <input>:1:3: Syntax error: token recognition error at: '| '"),
        ("{a}", "ERROR: <input>:1:3: Syntax error: mismatched input '}' expecting ':'"),
        ("size(self.name", "ERROR: <input>:1:15: Syntax error: missing ')' at '<EOF>'"),
        ("99999999999999999999 > 0", "ERROR: <input>:1:1: invalid int literal"),
        ("int('x') == 1", "type conversion error from 'string' to 'int'"),
        ("self.size / 0 == 1", "division by zero"),
        ("self.size + 9223372036854775807 > 0", "integer overflow"),
        ("self.numbers[9] == 1", "index out of bounds: 9"),
        ("self.labels.nothing == ''", "no such key: nothing"),
        ("has(self.inner.deep.k)", "no such key: deep"),
        ("self.either > 5", "no such overload"),
        (
            "self.numbers.slice(3, 1) == []",
            "cannot slice(3, 1), start index must be less than or equal to end index",
        ),
        ("[].max() == 1", "max called on empty list"),
    ] {
        let found = evaluated(source).expect_err(source);
        assert!(found.starts_with(wanted), "{source}:\n{found}\n{wanted}");
    }
}

#[test]
fn costs_are_those_of_kubernetes() {
    for (source, cost) in [
        ("self.name == 'web'", 3),
        ("self.numbers == self.numbers", 5),
        ("type(self.name) == string", 4),
        ("self.name.contains('e') && self.size > 1", 6),
        ("self.name in ['web', 'db']", 2),
        ("3 in self.numbers", 6),
        ("self.numbers[0] in self.numbers", 8 + 1),
        ("has(self.inner) && has(self.name)", 2),
        ("self.labels.all(k, self.labels[k] != '')", 15),
        ("self.numbers.exists_one(x, x == 2)", 2 + 4 * 2 + 2 + 2),
        ("size(self.numbers.filter(x, x % 2 == 0)) == 2", 2 + 4 * 3 + 2 * 13 + 1 + 2),
        ("self.numbers.map(x, x * 2) != []", 2 + 4 * (10 + 2 + 2) + 1 + 1 - 1),
        ("quantity('1') == quantity('1')", 3),
        ("sets.contains(self.numbers, [1])", 2 + 1 + 4),
    ] {
        assert_eq!(evaluated(source), Ok((true, cost)), "{source}");
    }
}

#[test]
fn estimates_are_those_of_kubernetes() {
    const ANY: u64 = (3 << 20) - 2;
    let chars = |count: u64| count.div_ceil(10);
    let shape = shape();
    for (source, cost) in [
        ("self.size > 1", 3),
        // Names have ten characters, counted as forty bytes.
        ("self.name.contains('ab')", 2 + 4),
        ("self.name == 'a'", 2 + 1),
        ("self.note.startsWith(self.name)", 4 + 4),
        ("self.note == self.note", 4 + chars(ANY)),
        ("self.numbers.all(x, x > 0)", 2 + 1 + 5 * (2 + 1 + 2)),
        ("self.tags.all(x, x == 'a')", 3 + (ANY / 3) * (2 + 1 + 2)),
        ("self.note.matches('^a+$')", 2 + chars(ANY + 1)),
        ("quantity(self.name).isGreaterThan(quantity('1'))", 2 + 4 + 1 + 1),
    ] {
        let found = program(source, &shape).map(|program| program.cost_max());
        assert_eq!(found, Ok(cost), "{source}");
    }
}

#[test]
fn no_expression_takes_for_ever() {
    let range = "lists.range(100000)";
    for source in [
        format!("{range}.all(x, {range}.all(y, {range}.all(z, x + y + z >= 0)))"),
        "lists.range(9223372036854775807).size() > 0".into(),
        format!("{range}.map(x, {range}).size() > 0"),
        format!(
            "'{}'.replace('a', self.note + '{}').size() > 0",
            "a".repeat(40_000),
            "b".repeat(40_000)
        ),
        format!("[['a']]{}.size() > 0", ".map(x, x + x)".repeat(60)),
        // Each iteration compiles a different pattern.
        "lists.range(5000).all(x, 'a'.matches('a{0,' + string(x) + '}'))".into(),
    ] {
        let found = evaluated(&source);
        assert_eq!(found, Err("operation cancelled: actual cost limit exceeded".into()));
    }
    for (source, wanted) in [
        (format!("{}1{}", "(".repeat(5_000), ")".repeat(5_000)), "expression recursion limit"),
        (format!("1{}", " + 1".repeat(5_000)), "max recursion depth"),
        (format!("{}true", "!-".repeat(20_000)), "Syntax error"),
        ("*-".repeat(20_000), "Syntax error"),
        ("$".repeat(90_000), "token recognition error"),
        ("a".repeat(100_001), "code point size exceeds limit"),
        (format!("self{}.hasValue()", ".optMap(x, x)".repeat(40)), "too large"),
    ] {
        let found = evaluated(&source).expect_err(wanted);
        assert!(found.contains(wanted), "{wanted}: {}", &found[..found.len().min(300)]);
    }
    // Just below the limits.
    let deep = format!("{}true{}", "(".repeat(240), ")".repeat(240));
    assert!(matches!(evaluated(&deep), Ok((true, _))));
    let long = format!("1{} == 240", " + 1".repeat(239));
    assert!(matches!(evaluated(&long), Ok((true, _))));
    let chain = vec!["true"; 12_000].join(" && ");
    assert!(matches!(evaluated(&chain), Ok((true, _))));
}

#[test]
fn null_has_no_fields() {
    all_true(
        r"
        !has(dyn(null).data) && !dyn(null).?spec.hasValue() && !dyn(null)[?'a'].hasValue()
        dyn(null).?spec.replicas.orValue(1) == 1 && !has(dyn('text').data)
        ",
    );
    assert_eq!(evaluated("dyn(null).data == 1"), Err("no such key: data".into()));
}

#[test]
fn is_url_costs_the_same_for_any_text() {
    let estimate = |source| program(source, &shape()).map(|program| program.cost_max());
    assert_eq!(estimate("isURL(self.note)"), Ok(3));
    assert_eq!(estimate("isIP(self.note)"), Ok(314_575));
}
