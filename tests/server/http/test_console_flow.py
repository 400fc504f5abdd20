"""The console's flow and its table of jobs."""

import itertools

import pytest

from tests.support.console import Console
from tests.support.console_fixtures import MARKUP, browser, chromium
from tests.support.job_commits import add_readers, backdated, commit_query, offsets_in, record_export

__all__ = ["browser", "chromium"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

NAMES = "#flow li b"
BOXES = "return [...document.querySelectorAll('#flow li')].map((node) => node.getBoundingClientRect().toJSON())"
# Returns the text of each matching element that is cut off at a side, or whose content does not fit in it.
CUT_OFF = """
return [...document.querySelectorAll(arguments[0])].filter((node) => {
  const box = node.getBoundingClientRect();
  const region = node.closest('.wide').getBoundingClientRect();
  const isInside = box.width > 0 && box.left >= region.left && box.right <= Math.min(region.right, innerWidth);
  return !isInside || node.scrollWidth > node.clientWidth || node.scrollHeight > node.clientHeight;
}).map((node) => node.textContent);
"""
TABLES = ["orders_raw", "orders_bronze", "customer_orders_silver", "customer_orders_gold"]


def assert_no_overlap(browser):
    for a, b in itertools.combinations(browser.run(BOXES), 2):
        side_by_side = a["right"] <= b["left"] or b["right"] <= a["left"]
        stacked = a["bottom"] <= b["top"] or b["bottom"] <= a["top"]
        assert side_by_side or stacked


def open_pipeline(front, browser, names):
    """Join these topics with queries that are behind, export the last topic, and open the overview."""
    store = front.store
    with backdated():
        for name in names:
            store.create_topic(name).push_many([b"x"] * 1200)
        for source, target in itertools.pairwise(names):
            commit_query(store, f"build_{target}", [offsets_in(store.topic(source), 1)], [target])
    record_export(store, names[-1], "s3://lake/finance")
    console = Console(browser, front.url)
    console.open()
    console.see(NAMES, "finance")
    return console


def test_flow_joins_topics_and_an_operator_retires_a_stalled_job(front, browser):
    store = front.store
    store.create_topic("raw").push(b'{"n": 1}')
    with backdated():
        orders = store.create_topic("orders", schema={"n": int})
        store.create_pipe("raw", "orders", name="decode")
        orders.push_many([{"n": n} for n in range(5)])
        commit_query(store, "spark:1", [offsets_in(orders, 2)], ["late", "raw"], name=MARKUP)  # with a cycle
    commit_query(store, "mirror", ['{"events":{"0":1}}'], ["raw"])
    record_export(store, "late", "s3://lake/finance")
    store.create_subscriber("late", "billing").close()

    console = Console(browser, front.url)
    console.open()
    short = f"{MARKUP[:6]}…{MARKUP[-12:]}"
    console.expect(NAMES, ["events", "mirror", "raw", "decode", "orders", short, "late", "finance", "billing"])
    console.see("#flow .problem", f"behind{short}lag 3")
    console.see("#alerts", MARKUP)
    console.see("#lag .legend", "Pipes 1")
    console.expect_column("Lag", ["3", "–", "0"], "#jobs")
    console.expect_column("Where", ["Disk"], "#space")
    assert_no_overlap(browser)

    console.confirm(f"Retire job {MARKUP}", "Retire")
    console.expect_column("Job", ["mirror", "s3://lake/finance"], "#jobs")
    console.expect("#alerts li", [])

    console.open("topic/orders")
    console.expect("#panel th:nth-child(-n+3)", ["Partition", "Offset", "nint64"])


@pytest.mark.exhaustive
def test_problem_stands_out_among_200_topics_and_any_other_can_be_found(front, browser):
    store = front.store
    with backdated():
        hub = store.create_topic("hub")
        hub.push(b"x")
    for number in range(100):
        commit_query(store, f"split-{number}", [offsets_in(hub, 1)], [f"part-{number}"])
        store.create_topic(f"alone-{number}")
        record_export(store, f"alone-{number}", f"/copy-{number}")
    with backdated():
        commit_query(store, "stalled", [offsets_in(hub, 0)], ["waiting"])

    console = Console(browser, front.url)
    console.open()
    console.expect("#flow .problem b", ["stalled"])
    console.expect("#flow .summary b", ["96 more", "96 more"])
    assert_no_overlap(browser)
    console.press("Show more of the flow")
    console.expect("#flow .summary b", ["78 more", "78 more"])
    assert_no_overlap(browser)

    console.type("Search the flow", "part-77")
    console.expect(NAMES, ["hub", "split-77", "part-77"])
    console.type("Search the flow", "Backspace")
    console.type("problems", "Space")
    console.expect(NAMES, ["hub", "stalled", "waiting"])


@pytest.mark.exhaustive
def test_stalled_consumers_are_problems_and_pipes_stay_before_healthy_ones(front, browser):
    store = front.store
    with backdated(600):
        store.create_topic("emails").push(b"x")
    store.create_subscriber("emails", "audit").close()
    store.channel("emails", "mailer", create=True).close()
    store.create_topic("hub")
    store.create_pipe("hub", "table", name="decode")
    for number in range(8):
        store.channel("hub", f"c{number}", create=True).close()

    console = Console(browser, front.url)
    console.open()
    console.expect(NAMES, ["emails", "mailer", "audit", "hub", "decode", "c0", "c1", "c2", "c3", "4 more", "table"])
    console.expect("#alerts a", ["emails/audit", "emails/mailer"])
    console.type("problems", "Space")
    console.expect(NAMES, ["emails", "mailer", "audit"])


@pytest.mark.exhaustive
def test_similar_names_get_labels_that_show_their_difference(front, browser):
    words = list(itertools.product(["orders", "refunds"], ["east", "west"]))
    for entity, region in words:
        topic = front.store.create_topic(f"prod.shop.{entity}.from.the.region.{region}.events.created.v1")
        front.store.channel(topic.name, "work", create=True).close()
    console = Console(browser, front.url)
    console.open()
    console.expect("#flow li:not(.topic) b", ["work"] * 4)
    labels = browser.run("return [...document.querySelectorAll('#flow .topic b')].map((node) => node.textContent)")
    for (entity, region), label in zip(words, labels, strict=True):
        assert entity in label
        assert region in label


def test_three_stages_and_an_export_fit_in_1400_pixels(front, browser):
    browser.resize(1400, 900)
    open_pipeline(front, browser, TABLES)
    assert len(browser.run(BOXES)) == 8
    assert browser.run(CUT_OFF, "#flow li, #flow li > *") == []
    assert_no_overlap(browser)


def test_end_of_a_long_pipeline_is_reached_by_scrolling(front, browser):
    browser.resize(1400, 900)
    open_pipeline(front, browser, [f"orders_step_{number}" for number in range(8)])
    assert browser.run(CUT_OFF, "#flow li:first-child, #flow li:first-child > *") == []
    browser.run("document.querySelector('#flow').scrollLeft = 10000")
    assert browser.run(CUT_OFF, "#flow li:last-child, #flow li:last-child > *") == []
    assert_no_overlap(browser)


def test_flow_shows_every_lag_and_state_on_a_phone(front, browser):
    browser.resize(400, 800)
    open_pipeline(front, browser, TABLES)
    assert browser.run(CUT_OFF, "#flow li, #flow li > *") == []
    assert_no_overlap(browser)


def test_tables_show_every_lag_and_state_on_a_phone(front, browser):
    browser.resize(400, 800)
    add_readers(front.store, front.store.create_topic("customer_payments"))
    console = open_pipeline(front, browser, TABLES)
    for table in ("#jobs", "#pipes", "#consumers"):
        console.see(f"{table} td", "")
        assert browser.run(CUT_OFF, f"{table} :is([data-title=Lag], [data-title=State])") == [], table

    console.open("group/group")
    console.see("td[data-title=Topic]", "customer_payments")
    assert browser.run(CUT_OFF, "td[data-title=Lag]") == []
