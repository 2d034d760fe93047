"""Says whether a system is protected, and tells people when it is not.

`requirements` and `checks` find faults, and `rules` judges the state from them and from the reports of the processes.
`status` measures a system once, and `monitor` continuously, for the metrics and for the messages of `alerts`.
Both get from `facts` what costs a request. An optional feature adds to all of them through health_feature.py.
"""
