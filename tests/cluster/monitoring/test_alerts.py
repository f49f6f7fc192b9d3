"""The shipped alerts, evaluated by a real Prometheus."""

import re

from harness import eventually, lab
from harness.monitoring import EXAMPLES, Prometheus, dashboard_queries, example, scraper_token
from harness.own_lab import MASTERS, private_lab
from harness.servers import Servers

(GROUP,) = example("rules.yaml")["groups"]
DAY = 86400
# Series of 40 minutes from the time 0, and the alerts that fire at their end.
CASES = [
    ({"kijabi_store_voters": "1x40"}, []),
    ({"kijabi_store_voters": "3x40"}, ["QuorumAtRisk warning"]),
    ({"kijabi_store_has_leader": "1x30 0x9"}, ["QuorumLost critical"]),
    ({'up{job="kubelet"}': "0x40"}, ["MachineUnreachable warning"]),
    ({"kijabi_store_size_bytes": "79x40", "kijabi_store_quota_bytes": "100x40"}, []),
    ({"kijabi_store_size_bytes": "81x40", "kijabi_store_quota_bytes": "100x40"}, ["StoreQuota warning"]),
    (
        {"kijabi_store_size_bytes": "96x40", "kijabi_store_quota_bytes": "100x40"},
        ["StoreQuota warning", "StoreQuota critical"],
    ),
    ({"kijabi_store_damaged": "0x30 1x9"}, ["StoreDamaged critical"]),
    ({"kijabi_store_disk_stalled": "0x37 1 0x1"}, ["StoreDiskStalled warning"]),
    ({"invariant_violations_total": "0x10 1x29"}, ["StoreInvariantViolated critical"]),
    ({"kijabi_backup_failures_total": "0x10 1x29"}, []),
    ({"kijabi_backup_failures_total": "0+1x40"}, ["BackupFailing warning"]),
    ({"kijabi_backup_last_success_timestamp_seconds": f"{-DAY}x40"}, []),
    ({"kijabi_backup_last_success_timestamp_seconds": f"{-2 * DAY}x40"}, ["BackupOld critical"]),
    ({"kijabi_certificate_expiration_timestamp_seconds": f"{29 * DAY}x40"}, []),
    (
        {"kijabi_certificate_expiration_timestamp_seconds": f"{DAY}x40"},
        ["CertificateExpiring warning", "CertificateExpiring critical"],
    ),
    ({'kijabi_role_up{role="a"}': "1x30 0x9"}, ["RoleDown critical"]),
    ({'kijabi_role_restarts_total{role="a"}': "_x30 1x10"}, ["RoleRestarted warning"]),
    ({'kijabi_task_panics_total{task="a"}': "_x30 1x10"}, ["TaskPanicked warning"]),
    ({"kijabi_history_recording": "1x30 0x9"}, ["HistoryStopped warning"]),
]


def test_each_alert_fires_for_its_cause_alone():
    def case(series, alerts):
        series = {"kijabi_store_has_leader": "1x40"} | series
        labels = ['{{alertname="Kijabi{}", severity="{}"}}'.format(*it.split()) for it in alerts]
        check = {
            "expr": 'count by (alertname, severity) (ALERTS{alertstate="firing"})',
            "eval_time": "40m",
            "exp_samples": [{"labels": it, "value": 1} for it in labels],
        }
        inputs = [{"series": name, "values": values} for name, values in series.items()]
        return {"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}

    covered = {f"Kijabi{alert}" for _, alerts in CASES for alert in alerts}
    assert covered == {f"{rule['alert']} {rule['labels']['severity']}" for rule in GROUP["rules"]}
    tests = {"rule_files": [str(EXAMPLES / "rules.yaml")], "tests": [case(*it) for it in CASES]}
    with Servers() as servers:
        lab.run("promtool", "test", "rules", servers.file("tests.json", tests))


def test_each_alert_of_an_archive_fires_for_its_cause_alone():
    def case(name, values, alerts):
        series = {
            "lag_seconds": "4x70",
            "failing": "0x70",
            "last_gap_timestamp_seconds": "0x70",
            name: values,
        }
        check = {
            "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": "70m",
            "exp_samples": [{"labels": f'{{alertname="KijabiArchive{it}"}}', "value": 1} for it in alerts],
        }
        inputs = [{"series": f'kijabi_archive_{it}{{job="a"}}', "values": series[it]} for it in series]
        return {"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}

    cases = [
        ("lag_seconds", "4x60 90 4x9", []),
        ("lag_seconds", "4x60 90x9", ["Lagging"]),
        ("lag_seconds", "4x50", ["Missing"]),
        ("failing", "0x50 1x19", ["Failing"]),
        ("last_gap_timestamp_seconds", "0x50 3000x19", ["Gap"]),
    ]
    tests = {"rule_files": [str(EXAMPLES / "archive-rules.yaml")], "tests": [case(*it) for it in cases]}
    with Servers() as servers:
        lab.run("promtool", "test", "rules", servers.file("tests.json", tests))


def test_the_quorum_alerts_fire_when_masters_are_cut_off(tmp_path):
    with private_lab("q", 3, f"--backup-dir={tmp_path}", workers=0) as own, Servers() as servers:
        own.on("lan", "ip link set lo up")
        api = own.admin().new_namespace()
        for name in MASTERS:
            api.nodes.wait_condition(name, "Ready")
        prometheus = Prometheus.of_cluster(servers, api, scraper_token(api), MASTERS)

        queries = [rule["expr"] for rule in GROUP["rules"]] + dashboard_queries()
        names = {name for query in queries for name in re.findall(r"\bkijabi_(?!ingress)\w+", query)}
        names.add("invariant_violations_total")
        for name in names - {"kijabi_role_restarts_total", "kijabi_task_panics_total"}:
            eventually(lambda name=name: prometheus.query(name), name)
        eventually(lambda: prometheus.query("sum(kijabi_store_has_leader) == 3 == min(kijabi_store_voters)"))
        prometheus.wait_firing()
        for query in queries:
            prometheus.query(query)
        assert all(prometheus.query(query) for query in dashboard_queries() if "_backup_" in query)
        (group,) = prometheus.ask("rules")["groups"]
        assert [rule["health"] for rule in group["rules"]] == ["ok"] * len(GROUP["rules"])

        own.control("cut", MASTERS[2])
        prometheus.wait_firing("KijabiQuorumAtRisk", "KijabiMachineUnreachable")
        own.control("cut", MASTERS[1])
        prometheus.wait_firing("KijabiQuorumLost", "KijabiMachineUnreachable")
        eventually(lambda: prometheus.query("kijabi_store_has_leader == 0"), "the last master's own word")
