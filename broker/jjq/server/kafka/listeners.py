"""The addresses of the brokers for one client, which are those of the listener that it came through.

Node IDs, leaders and coordinators are the same on both listeners, so their clients can share groups and transactions.
"""

from jjq.server.kafka.state import Address, Client, Nodes


def broker_addresses(client: Client, nodes: Nodes) -> dict[int, Address]:
    """Return at least one address, by node ID. A broker that lacks the client's listener is left out."""
    if client.second_address is None:
        return {node.id: Address(node.host, node.port) for node in nodes.by_id.values()}
    own_address = {nodes.own_node.id: client.second_address}
    second_addresses = nodes.second_addresses | own_address
    addresses = {}
    for node in nodes.by_id.values():
        if node.id in second_addresses:
            addresses[node.id] = second_addresses[node.id]
        else:
            client.state.refusals.warn(
                "missing_listener",
                f"the broker at {node.host}:{node.port} has no second_kafka_port, so that listener's clients cannot "
                "reach its partitions and groups; set it on every broker",
            )
    if len(set(addresses.values())) < len(addresses):
        client.state.refusals.warn(
            "duplicate_listener",
            "several brokers advertise the same second Kafka address, so its clients cannot reach all groups; give each "
            "its own advertise_second_kafka_host or advertise_second_kafka_port",
        )
    return addresses or own_address
