"""The API server leaves a store member that has found its data corrupt."""

from apiserver.store_front import Front
from apiserver.support import named
from harness import eventually


def test_a_corrupt_member_costs_no_request_and_its_data_is_forgotten(servers):
    [store] = servers.store()
    front, other = Front(servers, store), Front(servers, store)
    # Otherwise a slow start would move the API server to it.
    other.report_corruption()
    front.answer = lambda _, response: response.replace(b"as-written", b"as-damaged")
    maps = servers.apiserver(store=[front.url, other.url]).configmaps
    maps.create(named("first", data={"value": "as-written"}))

    def cached():
        return maps.get("first", resourceVersion="0")["data"]["value"]

    assert eventually(cached) == "as-damaged"
    other.recover()
    front.report_corruption()
    maps.create(named("second"))
    assert maps.get("second")
    eventually(lambda: cached() == "as-written")
    assert maps.get("first")["data"]["value"] == "as-written"
    assert maps.names() == ["first", "second"]
