"""CEL: whether an expression compiles and what it gives, in a definition's rule and in an admission policy."""

import time

from ..client import Json, Side, ok
from ..compare import message
from ..run import Run
from .custom import CRDS, definition, expand

SCHEMA = "{type: object, properties: {s: {type: string, maxLength: 20}, i: INT, f: {type: number}, none: {type: string, maxLength: 9}, l: {type: array, maxItems: 9, items: INT}, set: {type: array, maxItems: 9, X-list-type: set, items: INT}, m: {type: object, maxProperties: 9, additionalProperties: INT}, d: {type: string, format: duration}, t: {type: string, format: date-time}, b: {type: string, format: byte, maxLength: 9}, ios: {X-int-or-string: true}, a-b: INT, namespace: INT}}"
SPEC = {
    "s": "héllo wörld",
    "i": 7,
    "f": 2,
    "l": [3, 1, 2],
    "set": [1, 2],
    "m": {"a": 1, "b": 2},
    "d": "90m",
    "t": "2020-03-01T23:30:00+02:00",
    "b": "eA==",
    "ios": "5%",
    "a-b": 1,
    "namespace": 1,
}
EXPRESSIONS = r"""size(self.s) == 11 ; self.s.charAt(1) == 'é' ; self.s.indexOf('w') == 6 ; self.s.lastIndexOf('l', 5) == 3 ; self.s.indexOf('', 99) == -1 ; self.s.substring(1, 3) == 'él' ; self.s.substring(3, 1) == '' ; self.s.upperAscii() == 'HéLLO WöRLD' ; self.s.split('', 2).size() == 2 ; self.s.split('l', 0) == [] ; ''.split(',').size() == 1 ; self.s.replace('', '-', 2) == '-h-éllo wörld' ; self.s.reverse() != '' ; ' a\u00a0'.trim() == 'a' ; strings.quote('a\n') == '"a\\n"' ; ['a'].join() == 'a' ; [1].join() == '1'
'%d %s %.2f'.format([1, 'a', 1.005]) == '1 a 1.00' ; '%s'.format([[1, 'a']]) == '[1, "a"]' ; '%s'.format([{'a': 1}]) == '{"a":1}' ; '%e'.format([1234.5]).size() > 12 ; '%x'.format(['a']) == '61' ; '%f'.format([1234.5]) == '1,234.500000' ; '%d'.format(['a']) == '' ; '%s'.format([null]) == 'null' ; '%s %s'.format([1]) == ''
self.s.matches('^\\w+ ') ; self.s.find('[l]+') == 'll' ; self.s.findAll('l', 2).size() == 2 ; matches(self.s, 'h') ; 'a'.matches('(') ; 'a'.matches(self.s + '(') ; 'a-'.matches('^[\\w-.]+$') ; 'a'.findAll('').size() == 2
self.i / 0 == 1 ; self.i % -2 == 1 ; 9223372036854775807 + self.i > 0 ; -9223372036854775808 < 0 ; self.i == 7.0 ; self.i < 7.5 ; self.i > 1u ; dyn(self.i) == 7.0 ; self.f == 2.0 ; self.f == 2 ; self.f / 0.0 > 1.0 ; type(self.f) == double ; self.i + 1.0 > 1.0 ; 0x10 == 16 ; 1e3 == 1000.0 ; .5 == 0.5 ; 1. == 1.0 ; 010 == 10 ; --1 == 1 ; !!true ; uint(-self.i) == 1u ; int(1e19) == 1 ; int(-1.9) == -1 ; int('+1') == 1 ; int(' 1') == 1 ; double('1e3') == 1000.0 ; double('inf') > 1.0 ; string(1.0) == '1' ; string(1e21) == '1e+21' ; string(1000000.0) == '1e+06' ; bool('T') ; bool('yes') ; string(b'\xff') == '' ; math.greatest(1, 2) == 2 ; base64.encode(b'x') == 'eA=='
self.l.isSorted() ; self.l.sum() == 6 ; self.l.min() == 1 ; self.l.filter(x, x > 9).max() == 1 ; self.l.indexOf(2) == 2 ; self.l.sort() == [1, 2, 3] ; self.l.sortBy(x, -x)[0] == 3 ; self.l.distinct().size() == 3 ; self.l.reverse()[0] == 2 ; self.l.slice(1, 2) == [1] ; [[1], [2]].flatten() == [1, 2] ; lists.range(3) == [0, 1, 2] ; self.l.first().hasValue() ; self.l.last().value() == 2 ; self.l[3] == 1 ; self.l[-1] == 2 ; self.l[1u] == 1 ; self.l.map(x, x > 1, x * 2) == [6, 4] ; self.l.exists_one(x, x == 1) ; self.l.existsOne(i, x, x == i) ; self.l.all(i, x, i < 3) ; self.l.transformList(i, x, i + x) == [3, 2, 4] ; self.m.transformMap(k, v, v + 1).a == 2 ; self.m.transformMapEntry(k, v, {v: k})[1] == 'a' ; [1, 'a'].size() == 2 ; [1, null].size() == 2 ; {'a': 1, 'b': 'c'}.size() == 2 ; {'a': 1, 'a': 2}.size() == 1 ; self.set == [2, 1] ; [2, 1] == self.set ; (self.set + [2, 3]).size() == 3 ; sets.contains(self.l, [1]) ; sets.equivalent([1, 1], [1]) ; sets.intersects([], [1]) ; 1 in self.l ; 'a' in self.m ; self.m.c == 1 ; has(self.m.c) ; self.l.exists(x, 1 / (x - 3) == -1) ; self.l.all(x, 1 / (x - 3) == 5) ; [1, 2,].size() == 2
self.none == '' ; self.none == '' || true ; false && self.none == '' ; self.?none.orValue('a') == 'a' ; self.m[?'c'].hasValue() ; self.?s.optMap(x, x.size()).value() == 11 ; self.?s.optFlatMap(x, optional.none()).hasValue() ; [?self.?none].size() == 0 ; {?'a': self.?none}.size() == 0 ; optional.ofNonZeroValue('').hasValue() ; self.?none.or(optional.of('a')) == optional.of('a') ; optional.unwrap([optional.of(1)]) == [1] ; has(self.?none.x) ; self.unknown == 1 ; self.s == null ; self != null ; self.a__dash__b == 1 ; self.__namespace__ == 1 ; self.namespace == 1 ; self.`a-b` == 1 ; self['s'] != '' ; cel.bind(x, 1, x == 1) ; self.ios == '5%' ; self.ios == 5 ; self.ios > 1 ; self.b == b'x' ; (true ? 1 : 'a') == 1 ; self.s ; type(self) == map ; r'\n'.size() == 2 ; '''a'b'''.size() == 3 ; '\q' == '' ; true // comment
self.d == duration('1h30m') ; self.d.getMinutes() == 90 ; string(self.d) == '5400s' ; duration('1d') > self.d ; duration('1.5s').getMilliseconds() == 1500 ; self.t.getHours() == 21 ; self.t.getHours() == 23 ; self.t.getHours('Asia/Seoul') == 6 ; self.t.getDayOfYear('+09:00') == 61 ; self.t.getDayOfWeek() == 0 ; string(self.t) == '2020-03-01T23:30:00+02:00' ; self.t + self.d > self.t ; int(self.t) > 0 ; timestamp(0) < self.t ; timestamp('2020-01-01') < self.t ; duration('x') > self.d ; self.t - timestamp('0001-01-01T00:00:00Z') > self.d
quantity('1Gi').isGreaterThan(quantity('1G')) ; quantity('1000m') == quantity('1') ; quantity('1.5').isInteger() ; quantity('1000m').isInteger() ; quantity('1.5').asInteger() == 1 ; quantity('1k').add(1).sub(quantity('1')).asApproximateFloat() == 1000.0 ; quantity('-1').sign() == -1 ; sign(quantity('-1')) == -1 ; isQuantity('1K') ; isQuantity('') ; isQuantity('.') ; quantity('1') < quantity('2') ; quantity('1.5Gi').isInteger()
isURL('/a') ; isURL('a') ; url('https://u@a:80/b c?x=1&x=2#f').getHost() == 'a:80' ; url('https://[::1]/').getHostname() == '::1' ; url('https://a/b c').getEscapedPath() == '/b%20c' ; url('https://a?x=1&x=2&y').getQuery()['y'] == [''] ; url('HTTP://a').getScheme() == 'http' ; isIP('01.2.3.4') ; isIP('::ffff:1.2.3.4') ; isIP('fe80::1%a') ; ip('::1').family() == 6 ; ip('10.0.0.1').isGlobalUnicast() ; ip('255.255.255.255').isGlobalUnicast() ; ip.isCanonical('FD00::1') ; ip('::1').isCanonical() ; cidr('1.2.3.4/8').containsIP('1.0.0.1') ; cidr('1.0.0.0/8').containsCIDR('::/0') ; string(cidr('1.2.3.4/8').masked()) == '1.0.0.0/8' ; isCIDR('1.2.3.4/8') ; cidr('::/0').prefixLength() == 0
format.dns1123Label().validate('A').hasValue() ; format.named('labelValue').value().validate('').hasValue() ; format.named('x').hasValue() ; format.dns1123SubdomainPrefix().validate('a-').hasValue() ; format.uri().validate('a').hasValue() ; format.datetime().validate('2020-01-01').hasValue() ; isSemver('v1.0.0') ; isSemver('v1.0', true) ; semver('1.0.0-a').isLessThan(semver('1.0.0')) ; semver('1.0.0+a') == semver('1.0.0+b') ; semver('01.2', true).minor() == 2"""
POLICY_ONLY = "request.operation == 'CREATE' ; request.dryRun ; has(request.subResource) ; request.subResource == '' ; request.namespace == '' ; request.userInfo.username == 'admin' ; has(request.userInfo.extra) ; has(request.uid) ; request.options.kind == 'CreateOptions' ; request.requestKind.kind == 'Cels' ; request.bad == 1 ; oldObject == null ; oldObject.?spec.hasValue() ; has(oldObject.spec) ; namespaceObject == null ; params == null ; has(object.metadata.uid) ; has(object.metadata.creationTimestamp) ; has(object.metadata.managedFields) ; object.metadata.generation == 1 ; object.metadata.labels['a'] == 'b' ; authorizer.group('').resource('pods').check('get').allowed() ; authorizer.serviceAccount('a', 'b').path('/x').check('get').allowed() ; authorizer.requestResource.check('x').errored() ; variables.x == 1"


def split(text: str) -> list[str]:
    return [e.strip() for line in text.splitlines() for e in line.split(" ; ")]


def outcome(side: Side, name: str, spec: Json) -> str:
    a = side(
        "POST",
        "/apis/example.com/v1/cels?dryRun=All",
        {"apiVersion": "example.com/v1", "kind": "Cels", "metadata": {"name": name}, "spec": spec},
    )
    return "true" if ok(a) else "false" if message(a).endswith("FALSE") else f"error {a.code}"


def rules(run: Run) -> None:
    schema, compiled = expand(SCHEMA), []
    for e in split(EXPRESSIONS):
        if all(
            map(
                ok,
                run.case(
                    "rule compiles: " + e,
                    "POST",
                    CRDS + "?dryRun=All",
                    definition("cels", {**schema, "x-kubernetes-validations": [{"rule": e}]}),
                    view=lambda o: 0,
                ),
            )
        ):
            compiled.append(e)
    parts = {
        f"e{i}": {**schema, "x-kubernetes-validations": [{"rule": e, "message": "FALSE"}]}
        for i, e in enumerate(compiled)
    }
    run.case(
        "all rules",
        "POST",
        CRDS,
        definition("cels", {"type": "object", "properties": {**parts, "plain": schema}}),
        view=lambda o: 0,
    )
    run.served("/apis/example.com/v1/cels")

    for i, e in enumerate(compiled):
        run.values("rule gives: " + e, lambda s: outcome(s, "x", {f"e{i}": SPEC}))


def admission_policies(run: Run) -> None:
    base, policies = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolic", {}
    for i, e in enumerate(split(EXPRESSIONS.replace("self", "object.spec.plain")) + split(POLICY_ONLY)):
        policy = {
            "metadata": {"name": f"e{i}"},
            "spec": {
                "matchConstraints": {
                    "resourceRules": [
                        {
                            "apiGroups": ["example.com"],
                            "apiVersions": ["v1"],
                            "operations": ["CREATE"],
                            "resources": ["cels"],
                            "resourceNames": [f"e{i}"],
                        }
                    ]
                },
                "validations": [{"expression": e, "message": "FALSE"}],
            },
        }
        if all(map(ok, run.case("policy compiles: " + e, "POST", base + "ies", policy, view=lambda o: 0))):
            run.both(
                "POST",
                base + "ybindings",
                {
                    "metadata": {"name": f"e{i}"},
                    "spec": {"policyName": f"e{i}", "validationActions": ["Deny"]},
                },
            )
            policies[f"e{i}"] = e
    time.sleep(5)
    for name, e in policies.items():
        run.values("policy gives: " + e, lambda s: outcome(s, name, {"plain": SPEC}))
    run.both("DELETE", base + "ybindings")
    run.both("DELETE", base + "ies")


def main(run: Run) -> None:
    rules(run)
    admission_policies(run)
